"""The engine behind a gateway, with a server of its own."""

import contextlib
import subprocess
from concurrent.futures import ThreadPoolExecutor

from llama_stack import PATIENT
from programs import Gateway, Server
from testbed import eventually, program

from .client import ENGINE_KEY, Reply, begin, call, events_of
from .engine import PORT, Engine
from .relay import Relay
from .turns import as_tokens

STALLS = {"before the reply": 0, "within the reply": 800}


class Deployment(contextlib.ExitStack):
    def start(self, files, settings):
        self.engine = self.enter_context(Engine(files, settings)).start()
        self.relay = self.enter_context(contextlib.closing(Relay(self.engine.host, PORT)))
        self.clients = self.enter_context(ThreadPoolExecutor())
        self.counted = 0
        folder = self.engine.log_file.parent
        tokens = []
        self.keys = ["none"]
        if "tenants" in settings:
            tokens = ["--tokens-file", folder / "tokens"]
            create = [program("kvkeepctl"), "token", "create", "--role", "write", "--file", folder / "tokens"]
            self.keys = [
                subprocess.run([*create, name], capture_output=True, text=True, check=True).stdout.strip()
                for name in ("ada", "bob")
            ]
        self.server = self.enter_context(Server(*tokens, dram="64MiB"))
        flags = ["--slot-dir", self.engine.slot_dir, *tokens, *(["--durable"] if "durable" in settings else [])]
        flags += PATIENT
        environment = {"XDG_CACHE_HOME": folder, "KVKEEP_ENGINE_KEY": ENGINE_KEY}
        environment["KVKEEP_LOG"] = "info,kvkeep_gateway::llama=debug"
        self.gateway = self.enter_context(
            Gateway(self.relay.url, self.server.endpoint, *flags, environment=environment)
        )

    def wait_for_saves(self):
        def have_ended():
            log = self.gateway.log()
            return log.count("a request has taken a slot") == log.count("a request and its saves have ended")

        eventually(have_ended, what="the gateway has saved its slots", every=0.01)

    def wait_for_probe(self):
        """Returns whether the gateway has examined the engine. For that, it neither wakes it nor loads a model."""
        if self.engine.is_router:
            return False
        props = call(self.engine, "/props")[1][0]
        line = f"examined the engine {props['media_marker']}"
        waits_for_a_client = props["is_sleeping"] or {"--embeddings", "--rerank"} & self.engine.settings.keys()
        eventually(lambda: waits_for_a_client or line in self.gateway.log(), what=line)
        return line in self.gateway.log()

    def disturb(self, step):
        self.wait_for_probe()
        match step["do"]:
            case "sleep":
                # The engine loses a task that arrives while it falls asleep.
                with self.relay.gate:
                    eventually(self.relay.is_idle)
                    self.engine.sleep()
            case "restart engine":
                self.engine.restart_with(step["change"])
            case "restart gateway":
                self.gateway.kill() if step["kill"] else self.gateway.stop()
                self.gateway.start()
            case "restart server":
                self.server.stop()
                self.server.start()

    def ask(self, turns):
        for turn, reply in zip(turns, list(self.clients.map(self.send, turns)), strict=True):
            turn.behind = reply
        self.wait_for_saves()
        new = self.relay.exchanges[self.counted :]
        self.counted += len(new)
        if len(turns) > 1:
            for turn in turns:
                turn.was_displaced = was_displaced(turn, new)
        elif turn.generates:
            parts = [each for each in new if each.computed and not is_probe(each, turn)]
            # The oldest build drops stale checkpoints only for a prompt, whose single token a restore then replaces.
            replaced = new[: max((i for i, each in enumerate(new) if b'"n_restored"' in each.reply), default=0)]
            parts = [each for each in parts if each not in replaced or len(each.body.get("prompt", "")) != 1]
            turn.behind.computed = sum(each.computed for each in parts)
            turn.stops = {len(each.body["prompt"]): each.computed for each in parts if not each.is_forwarded}

    def send(self, turn):
        if not turn.generates:
            turn.may_precede_probe = not self.wait_for_probe()
        if turn.is_direct:
            with self.relay.gate:
                return Reply(*self.engine.send(*turn.for_engine()))
        request = (self.gateway, *turn.for_gateway(), self.keys[turn.tenant])
        if not turn.is_cancelled or turn.alone.status != 200:
            return Reply(*call(*request))
        self.relay.stall_after = STALLS[turn.step["cancel"]]
        self.relay.has_stalled = False
        with begin(*request):
            eventually(lambda: self.relay.has_stalled, what="the engine replies")
        self.relay.stall_after = None
        forwarded = next(each for each in reversed(self.relay.exchanges) if each.is_forwarded)
        return Reply(int(forwarded.reply.split()[1]), events_of(forwarded.answer.decode()))

    def restores(self):
        """Returns how many slot files the engine has loaded for clients."""
        return sum(b'"n_restored"' in each.reply and b"probe" not in each.request for each in self.relay.exchanges)


def was_displaced(turn, exchanges):
    """Tells whether the engine has emptied the slot of a request before the very next call for it, which was its save."""
    for index, exchange in enumerate(exchanges):
        if exchange.is_forwarded and exchange.body["messages"] == turn.chat()["messages"]:
            path = f"POST /slots/{exchange.body.get('id_slot')}?".encode()
            if b'"n_saved":0' in next((each.reply for each in exchanges[index:] if each.request.startswith(path)), b""):
                return True
    return False


def is_probe(exchange, turn):
    """Tells whether the gateway has made up the prompt, to examine a new process of the engine."""
    return "prompt" in (body := exchange.body) and not turn.prompt.startswith(as_tokens(body["prompt"][:20])[:2])
