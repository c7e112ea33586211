"""vLLM with the trained model behind kvkeep-gateway, started as docs/getting-started/gateway.md says."""

import contextlib
import sys
from pathlib import Path

from download import download
from harness import free_port
from services import Services

sys.path.append(str(Path(__file__).parents[2] / "gateway"))

from databases import Sqlite
from programs import Gateway, Server, eventually

__all__ = ["Deployment", "eventually", "rooms"]


def rooms(count):
    return " ".join(f"Room {n} is on floor {n // 10 + 1}." for n in range(1, count + 1))


class Deployment(contextlib.ExitStack):
    """`server`, `gateway` and `client`. `restart` starts the engine."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder
        self._port = free_port()
        self._engine = self.enter_context(contextlib.ExitStack())
        self.server = self.enter_context(Server(dram="1GiB", nvme="2GiB"))
        self.engine_url = f"http://127.0.0.1:{self._port}"
        self.database = Sqlite(Path(folder))
        self.gateway = self.enter_context(Gateway(self.engine_url, self.server.endpoint, *self.database.flags))
        self.client = self.gateway.client()

    def restart(self, *flags, context=2048):
        """Kills all three programs, deletes the server's memory, and starts them."""
        self._engine.close()
        self.server.lose_memory()
        self.server.start()
        self.gateway.restart()
        services = self._engine.enter_context(Services(self._folder))
        model = download()
        sizes = ["--max-model-len", context, "--kv-cache-memory-bytes", 1 << 30, "--block-size", 128]
        own = ["--endpoint", self.server.endpoint, "--durable", "--tokenizer", model, "--served-model-name", "smol"]
        services.engine(model, *own, *sizes, *flags, port=self._port)
        services.wait()
        eventually(lambda: "the engine is warmed up" in self.gateway.log())

    def kv_sessions(self, id):
        """Returns the sessions that the connector has stored for a conversation."""
        return [s for s in self.server.ctl("session", "list", "--prefix", id)["sessions"] if s["blocks"]]
