"""The engine behind a gateway, with a server of its own."""

import contextlib
import select
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from programs import Gateway, Server
from testbed import eventually, program

from .client import ENGINE_KEY, Reply, begin, call
from .engine import PORT, Engine
from .relay import Relay
from .turns import as_tokens

QUIET_SECONDS = 0.05
STALLS = {"before the reply": 0, "within the reply": 800}


class Deployment(contextlib.ExitStack):
    def start(self, files, settings):
        self.engine = self.enter_context(Engine(files, settings)).start()
        self.relay = self.enter_context(contextlib.closing(Relay(self.engine.host, PORT)))
        self.clients, self.counted = self.enter_context(ThreadPoolExecutor()), 0
        folder, tokens, self.keys = self.engine.log_file.parent, [], ["none"]
        if "tenants" in settings:
            tokens = ["--tokens-file", folder / "tokens"]
            create = [program("kvkeepctl"), "token", "create", "--role", "write", "--file", folder / "tokens"]
            self.keys = [
                subprocess.run([*create, name], capture_output=True, text=True, check=True).stdout.strip()
                for name in ("ada", "bob")
            ]
        self.server = self.enter_context(Server(*tokens, dram="64MiB"))
        flags = ["--slot-dir", self.engine.slot_dir, *tokens, *(["--durable"] if "durable" in settings else [])]
        environment = {"XDG_CACHE_HOME": folder, "KVKEEP_ENGINE_KEY": ENGINE_KEY}
        self.gateway = self.enter_context(
            Gateway(self.relay.url, self.server.endpoint, *flags, environment=environment)
        )

    def settle(self, seconds=QUIET_SECONDS):
        """Waits for the saves that follow a reply."""
        time.sleep(seconds)
        eventually(
            lambda: self.relay.is_quiet(QUIET_SECONDS) and not any(self.engine.slot_dir.glob("*.slot")),
            what="the gateway is idle",
        )

    def disturb(self, step):
        self.settle()
        match step["do"]:
            case "sleep":
                # The engine loses a task that arrives while it falls asleep.
                with self.relay.gate:
                    eventually(lambda: self.relay.is_quiet(QUIET_SECONDS))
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
        new = self.relay.exchanges[self.counted :]
        self.counted += len(new)
        if len(turns) == 1 and turn.generates:
            parts = [each for each in new if each.computed and not is_probe(each, turn)]
            # The oldest build drops stale checkpoints only for a prompt, whose single token a restore then replaces.
            replaced = new[: max((i for i, each in enumerate(new) if b'"n_restored"' in each.reply), default=0)]
            parts = [each for each in parts if each not in replaced or len(each.body.get("prompt", "")) != 1]
            turn.behind.computed = sum(each.computed for each in parts)
            turn.stops = {len(each.body["prompt"]): each.computed for each in parts if not each.is_forwarded}

    def send(self, turn):
        if turn.is_direct:
            self.settle()
            return Reply(*self.engine.send(*turn.for_engine()))
        request = (self.gateway, *turn.for_gateway(), self.keys[turn.tenant])
        if not turn.is_cancelled or turn.alone.status != 200:
            return Reply(*call(*request))
        self.relay.stall_after, self.relay.has_stalled = STALLS[turn.step["cancel"]], False
        with begin(*request) as connection:
            eventually(
                lambda: self.relay.has_stalled or select.select([connection.sock], [], [], 0)[0],
                what="the engine replies",
            )
        self.relay.stall_after = None
        self.settle()
        return Reply(200, [])

    def restores(self):
        """Returns how many slot files the engine has loaded for clients."""
        return sum(b'"n_restored"' in each.reply and b"probe" not in each.request for each in self.relay.exchanges)


def is_probe(exchange, turn):
    """Tells whether the gateway has made up the prompt, to examine a new process of the engine."""
    return "prompt" in (body := exchange.body) and not turn.prompt.startswith(as_tokens(body["prompt"][:20])[:2])
