"""Turns a step into the messages and the body of a request."""

import base64
import random
import re

from llama_stack import opening, text
from programs import LLAMA_BUILD

from . import api
from .client import NO_REPLY, Reply, call
from .flags import ADAPTERS

ANSWER_TOKENS = 6
LOGPROBS = 4
GREEDY = {"temperature": 0, "seed": 1}
SPECIAL = {"<|im_start|>": chr(257), "<|im_end|>": chr(258)}


def as_tokens(prompt):
    """Returns a string with a character for each token of a text, a list of ids, or a list of both."""
    if isinstance(prompt, str):
        return re.sub(r"<\|im_(start|end)\|>", lambda special: SPECIAL[special[0]], prompt)
    return chr(prompt) if isinstance(prompt, int) else "".join(map(as_tokens, prompt))


def with_image(message):
    if "image" not in message:
        return message
    data = base64.b64encode(b"P6 16 16 255\n" + random.Random(message["image"]).randbytes(16 * 16 * 3)).decode()
    image = {"type": "image_url", "image_url": {"url": f"data:image/ppm;base64,{data}"}}
    return {"role": "user", "content": [image, {"type": "text", "text": message["content"]}]}


def messages_of(step, parent):
    words = text(*step["text"])
    if not parent or step["do"] == "open":
        return opening(text(*step.get("system", (0, 10))), text(*step.get("document", (1, 300))) + words)
    *history, last = parent.messages
    answer = {"role": "assistant", "content": parent.alone.text or "none"}
    asked = history if last["role"] == "assistant" else parent.messages
    match step["do"]:
        case "continue":
            image = {"image": step["image"]} if "image" in step else {}
            return [*asked, answer, {"role": "user", "content": words} | image]
        case "tool result":
            return [*asked, answer, {"role": "tool", "tool_call_id": "1", "content": words}]
        case "prefill":
            return [*asked, answer]
        case "edit end":
            return [*history, last | {"content": last["content"][: -len(words)] + words}]
        case "edit history":
            # The words decide which message loses which part.
            draw = random.Random(words)
            edited = [*map(dict, parent.messages)]
            message = draw.choice(edited)
            start = draw.randint(1, len(message["content"]))
            message["content"] = message["content"][:start] + message["content"][start + len(words) :]
            return edited
    return parent.messages


class Turn:
    """A request, with the replies of the engine `alone`, of the same `uncached`, and of that `behind` the gateway."""

    def __init__(self, step, parent, engine):
        self.step = step
        self.parent = parent
        self.alone = self.uncached = self.behind = Reply(NO_REPLY, [])
        self.is_shifted = self.was_displaced = self.may_precede_probe = False
        self.stops = {}
        """Where the gateway has had the engine stop within the prompt, and the tokens computed to get there."""
        self.settings = engine.settings
        self.model = engine.model(self.step.get("model", 0))
        self.messages = messages_of(self.step, self.parent)
        self.options = self.step.get("options", {})
        self.has_image = any("image" in message for message in self.messages)
        self.route = api.CHAT if self.has_image else self.step.get("route", api.CHAT)
        if self.route == api.RESPONSES and any(message["role"] == "tool" for message in self.messages):
            self.route = api.CHAT
        elif re.search("embedding|rerank", self.route) and LLAMA_BUILD == "newest" and "hybrid" in self.model:
            self.route = api.CHAT  # The engine alone crashes, at once or some requests later.
        elif "embedding" in self.route and "--rerank" in self.settings:
            self.route = "/v1/rerank"  # Such an engine returns arbitrary values as embeddings.
        self.is_direct = self.route in api.DIRECT
        self.is_cancelled = "cancel" in self.step
        self.generates = self.route in (api.CHAT, api.COMPLETIONS, api.RESPONSES)
        self.tenant = ("direct" if self.is_direct else self.step.get("tenant", 0)) if "tenants" in self.settings else 0
        self.is_multiple = bool(self.step.get("form") == "list" or {"n", "n_cmpl"} & set(self.options))
        self.stream = self.is_cancelled or ("stream" in self.step and not self.is_multiple)
        self.scales = self.options.get("lora", engine.scales) if ADAPTERS & self.settings.keys() else None
        self.text = ""
        if self.route not in api.WITHOUT_CHAT:
            self.text = call(engine, "/apply-template", self.chat())[1][0].get("prompt", "refused")
        images = (chr(1000 + message["image"]) * 4 for message in self.messages if "image" in message)
        self.prompt = as_tokens(
            re.sub("<__media.*?>", lambda _: f"<start_of_image>{next(images)}<end_of_image>", self.text)
        )

    def generation(self, **fields):
        usage = {"stream": True, "stream_options": {"include_usage": True}} if self.stream else {}
        return {"model": self.model, "max_tokens": ANSWER_TOKENS} | GREEDY | usage | fields | self.options

    def chat(self):
        return self.generation(messages=[*map(with_image, self.messages)], logprobs=True, top_logprobs=LOGPROBS)

    def for_engine(self):
        """Returns a path and a body. A response is a streamed chat for the engine, which stores no conversations."""
        model = {"model": self.model}
        ids = [*map(ord, self.prompt)]
        match self.route:
            case api.CHAT:
                return api.CHAT, self.chat()
            case api.RESPONSES:
                return api.CHAT, self.chat() | {"stream": True}
            case api.COMPLETIONS | "/completion":
                forms = {"tokens": ids, "mixed": [self.text[:-1], ids[-1]], "list": [self.text, self.text + "so"]}
                return self.route, self.generation(prompt=forms.get(self.step.get("form"), self.text), n_probs=LOGPROBS)
            case "/v1/messages":
                return self.route, self.generation(system=self.messages[0]["content"], messages=self.messages[1:])
            case "/infill":
                return self.route, self.generation(input_prefix=self.messages[-1]["content"], input_suffix="end")
            case api.EMBEDDINGS | "/embedding":
                return self.route, model | {"input": self.text}
            case "/v1/rerank":
                return self.route, model | {"query": "which", "documents": [self.messages[-1]["content"]]}
            case "/slots/:id_slot":
                return "/slots/0?action=erase", model
            case "/lora-adapters":
                return self.route, [{"id": 0, "scale": 0.25}]
            case "/models/unload":
                return self.route, model
        return self.route, None

    def for_gateway(self):
        if self.route != api.RESPONSES:
            return self.for_engine()
        body = {"model": self.model, "input": self.messages, "max_output_tokens": ANSWER_TOKENS, "stream": self.stream}
        if (parent := self.parent) and parent.tenant == self.tenant and parent.behind.id:
            answer = {"role": "assistant", "content": parent.behind.text}
            if self.messages[:-1] == [*parent.messages, answer]:
                body |= {"input": self.messages[-1:], "previous_response_id": parent.behind.id}
        return self.route, body | GREEDY
