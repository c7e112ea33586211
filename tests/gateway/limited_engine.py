"""An engine with a small context, which handles its end as each of the real ones does. A token is a word."""

import json
import re

from scripted_engine import MODEL, Handler, ScriptedEngine

CONTEXT = 1000
DIALECTS = ["llamacpp", "vllm", "sglang", "ollama", "unknown"]


def words(count, word="word"):
    return " ".join([word] * count)


def facts(messages):
    return list(dict.fromkeys(re.findall(r"fact\d+", str(messages))))


def is_summary(request):
    return "Summarize this conversation" in request["messages"][-1]["content"]


def rendered(messages):
    return " ".join(f"{each['role']} {each['content']} {each.get('tool_calls', '')}" for each in messages)


class LimitedEngine(ScriptedEngine):
    """`requests` are those that it has accepted, except for those for one token."""

    def __init__(self, dialect):
        self.dialect = dialect
        super().__init__()
        self.RequestHandlerClass = LimitedHandler

    def reset(self):
        super().reset()
        self.answer = "Noted."
        self.summary = lambda request: " ".join(["Known:", *facts(request["messages"])])
        self.longest_answer = CONTEXT

    def seen(self):
        """Returns the messages of the last turn."""
        return next(request["messages"] for request in reversed(self.requests) if not is_summary(request))


class LimitedHandler(Handler):
    def do_GET(self):
        dialect = self.server.dialect
        model = {"id": MODEL, "owned_by": dialect, "max_model_len": CONTEXT if dialect in ("vllm", "sglang") else None}
        pages = {"/v1/models": {"data": [model]}}
        if dialect == "llamacpp":
            pages["/props"] = {"default_generation_settings": {"n_ctx": CONTEXT}}
        if dialect == "ollama":
            pages["/api/version"] = {"version": "0.24.0"}
            pages["/api/ps"] = {"models": [{"name": f"{MODEL}:latest", "context_length": CONTEXT}]}
            if self.path == "/":
                return self.send_text("Ollama is running")
        page = pages.get(self.path.partition("?")[0])
        return self.reply(200 if page else 404, page)

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = request.get("content") or rendered(request.get("messages", []))
        tokens = len(prompt.split())
        if "/chat" in self.path:
            return self.chat(request, tokens)
        page = {
            ("llamacpp", "/apply-template"): {"prompt": prompt},
            ("llamacpp", "/tokenize"): {"tokens": [0] * tokens},
            ("vllm", "/tokenize"): {"count": tokens},
        }.get((self.server.dialect, self.path))
        return self.reply(200 if page else 404, page)

    def chat(self, request, tokens):
        engine = self.server
        limit = request.get("max_tokens") or request.get("options", {}).get("num_predict")
        if tokens + (limit if limit and engine.dialect in ("vllm", "sglang") else 1) > CONTEXT:
            error = {"error": {"message": "The request exceeds the context length.", "code": 400}}
            return self.send_event(error) if engine.dialect == "sglang" else self.reply(400, error)
        if limit != 1:
            engine.requests.append(request)
        whole = (engine.summary(request) if is_summary(request) else engine.answer).split()
        answer = whole[: min(limit or CONTEXT, CONTEXT - tokens, engine.longest_answer)]
        message = {"content": " ".join(answer)}
        reason = "stop" if answer == whole else "length"
        if engine.dialect == "ollama":
            end = {"done": True, "done_reason": reason, "prompt_eval_count": tokens, "eval_count": len(answer)}
            return self.send_text(json.dumps({"message": message} | end) + "\n")
        usage = {"prompt_tokens": tokens, "completion_tokens": len(answer)}
        return self.send_event({"choices": [{"delta": message, "finish_reason": reason}], "usage": usage})

    def send_event(self, event):
        self.send_text(f"data: {json.dumps(event)}\n\n")

    def send_text(self, text):
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{text}".encode())
