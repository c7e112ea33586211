"""Short sequences for situations that few seeds draw. Each has its settings and its steps."""

from .flags import DRAWN


def ask(move, length=10, **fields):
    return {"do": move, "length": length} | fields


def opening(system, document, question, **fields):
    """Texts of the same length are equal."""
    return ask("open", question, system=(system, system), document=(document, document), **fields)


def case(kind, flags, *steps):
    """The id of a request is its index."""
    return {"kind": kind} | flags, [
        step | {"id": index, "text": (1000 + index, step["length"])} if "length" in step else step
        for index, step in enumerate(steps)
    ]


RESTART = {"do": "restart engine", "change": {}}
UNSENT = {"route": "/v1/models"}
"""Only later steps use the messages."""
ADAPTER = {"--lora": "KIND.lora"}
CHAT = opening(50, 300, 40)
AGAIN = ask("regenerate", parent=0)
LIST = {"route": "/v1/completions", "form": "list"}
NEW_GATEWAY = {"do": "restart gateway", "kill": True}

# fmt: off
ANY_BUILD = {
    "other scales of the engine's adapter": case(
        "plain", ADAPTER, CHAT, ask("continue", route="/lora-adapters"), AGAIN, ask("continue")),
    "other scales in a request, and another gateway": case(
        "plain", ADAPTER | {"--parallel": "1"}, CHAT | {"options": {"lora": [{"id": 0, "scale": 0.5}]}},
        opening(20, 100, 10), NEW_GATEWAY, AGAIN),
    "a request that names its slot": case(
        "plain", {"--parallel": "3"}, CHAT | {"route": "/completion"}, ask("edit end", 40, options={"id_slot": 0}), AGAIN),
}
OLDEST = {
    "a branch between a window and its restored continuation": case(
        "window", {"--swa-full": ""}, opening(10, 350, 100), opening(10, 350, 8), RESTART, ask("regenerate", parent=1,
        options={"cache_prompt": False}), AGAIN, ask("edit end", 3)),
    "a refused request between two chats": case(
        "window", {"--parallel": "2", "--swa-full": "", "--no-slots": ""}, opening(58, 190, 96),
        ask("regenerate", options={"response_format": {"type": "none"}}), opening(21, 190, 29), opening(58, 262, 10)),
    "a similar request that declines the cache": case(
        "window", {"--cache-ram": "0", "--slot-prompt-similarity": "0.9"}, CHAT,
        ask("edit end", 150, options={"cache_prompt": False}), ask("edit end", 17, parent=0)),
    "a branch exactly at a stored state": case(
        "hybrid", {}, CHAT | UNSENT, ask("prefill"), ask("continue", 30), AGAIN | UNSENT,
        ask("edit end", 119, parent=1)),
    "a branch within a request that went to the engine": case(
        "recurrent", {}, CHAT, ask("continue"), ask("continue", 9, route="/completion"), ask("tool result", 99, parent=1)),
    "a branch behind the checkpoint of a short prompt": case(
        "hybrid", {"--ubatch-size": "128"}, opening(4, 151, 8), ask("edit end", 43), opening(4, 151, 8)),
    "a window whose earlier cells another slot has taken": case(
        "window", {"--cache-ram": "0"}, CHAT, ask("continue", 16), opening(330, 600, 9), ask("continue", 90, parent=0)),
    "batches of 256 tokens": case("hybrid", {"--batch-size": "256"}, CHAT, ask("edit end", 3)),
    "a long prompt that ends soon after its system message": case(
        "recurrent", {}, opening(300, 100, 10), RESTART, AGAIN),
    "a checkpoint for which another slot leaves no room": case(
        "window", {"tenants": True, "--ubatch-size": "128", "--cache-ram": "0"}, opening(50, 600, 40),
        ask("regenerate", tenant=1), ask("edit end", 40, parent=0)),
    "a checkpoint that a stop suppresses": case("hybrid", {"--ubatch-size": "64"}, CHAT, ask("edit end", 54)),
    "a checkpoint soon after the hit": case(
        "recurrent", {"--ubatch-size": "64"}, CHAT | {"options": {"max_tokens": 70}}, ask("continue", 88),
        ask("edit end", 9)),
    "a branch before the only checkpoint": case(
        "hybrid", {"--ctx-checkpoints": "1"}, opening(140, 500, 40), opening(140, 560, 40), ask("edit end", 4)),
    "a branch within a cancelled request": case(
        "hybrid", {}, opening(50, 600, 40, cancel="within the reply"), opening(50, 600, 50), opening(50, 600, 9)),
    "a repeated prompt one token longer than the window": case(
        "window", {}, opening(10, 5, 5), AGAIN),
    "a branch behind a list of prompts": case(
        "recurrent", {}, opening(50, 600, 40), RESTART, ask("continue", 15), ask("edit end", 33, **LIST), ask("edit end", 30)),
    "a stored state within tokens whose checkpoints are unknown": case(
        "recurrent", {"--no-slots": ""}, CHAT, RESTART, ask("continue", 22, **LIST), ask("continue", 3, parent=0)),
    "a request to an engine that does not list its slots": case(
        "window", {"--parallel": "2", "--no-slots": ""}, CHAT, opening(20, 310, 9), ask("continue", route="/infill"),
        opening(30, 200, 9)),
    "a tenant's window with a draft model": case(
        "window", {"tenants": True, "--ctx-checkpoints": "0", "--spec-draft-model": DRAWN["--spec-draft-model"][0]},
        CHAT, ask("edit end", 40)),
}
NEWEST = {
    "a branch one token before the only checkpoint": case(
        "window", {"--ctx-checkpoints": "1", "--chat-template-file": "reasoning.jinja"}, opening(43, 9, 92),
        opening(334, 9, 72), ask("continue", 8, parent=0)),
    "a stored window that lacks its first cell": case(
        "window", {"--chat-template-file": "reasoning.jinja"}, opening(43, 9, 92), opening(334, 9, 72),
        ask("continue", 8, parent=0), RESTART, AGAIN | UNSENT, ask("continue", 4),
        ask("edit history", 2), AGAIN),
    "a stop that displaces the checkpoint of the last batch": case(
        "hybrid", {"--ctx-checkpoints": "3", "--checkpoint-min-step": "128"}, opening(50, 600, 40, route="/v1/completions"),
        ask("edit end", 30), ask("edit end", 380)),
    "a branch that a request to the engine has passed": case(
        "window", {"--ubatch-size": "64"}, CHAT, opening(50, 300, 9, route="/completion"), ask("regenerate"), RESTART,
        opening(50, 300, 20)),
    "a stop within the role of a message": case(
        "hybrid", {"--ubatch-size": "128"}, opening(21, 4, 6), RESTART, opening(21, 113, 23), ask("edit end", 127)),
    "a stored state almost a block beyond a checkpoint": case(
        "window", {}, opening(7, 148, 99), ask("edit end", 19), opening(6, 148, 9), AGAIN),
    "a stored state of a prompt that another gateway has served": case(
        "window", {}, CHAT, ask("edit end", 22), NEW_GATEWAY, AGAIN),
    "two slots with the same prefix": case(
        "window", {"--ubatch-size": "128"}, opening(200, 560, 40), ask("continue", 58, **LIST), ask("continue", 97, parent=0)),
    "a model for embeddings, which crashes at any generation": case(
        "hybrid", {"--embeddings": "--pooling last", "--ctx-size": "256 --parallel 1"}, CHAT),
}
# fmt: on
CASES = {"oldest": ANY_BUILD | OLDEST, "newest": ANY_BUILD | NEWEST}
