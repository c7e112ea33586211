"""`kvkeep demo MODEL`: chats with a GGUF model, kills every program, and continues the conversation by its id."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from . import _chat, _llama, _stack
from ._children import Children
from ._serve import ServeError, say

_KVKEEP = [sys.executable, "-P", "-m", "kvkeep"]
_FLAGS = ["--conversations", "--persistent"]
_ROOMS = " ".join(f"Room {n} is empty." for n in range(1, 41))
_WAIT_SECONDS = 300


class _Demo:
    """Runs the commands that a user would type, with a folder of their own."""

    def __init__(self, model: str, folder: Path, children: Children) -> None:
        self._model = model
        self._children = children
        self._data = folder / "data"
        self.log = folder / "log"
        # The user's own settings would point the programs at another server.
        theirs = re.compile(r"KVKEEP_(?!KVKEEPD$)|LLAMA_ARG_|(LLAMA|VLLM)_API_KEY")
        self._environment = {name: value for name, value in os.environ.items() if not theirs.match(name)}
        self._environment["XDG_STATE_HOME"] = str(folder)

    def start(self) -> None:
        _chat.note(f"\n$ kvkeep serve {Path(self._model).name} {' '.join(_FLAGS)}")
        sizes = ["--dram=256MiB", "--nvme=1GiB", "--ctx-size", "2048"]
        command = [*_KVKEEP, "serve", self._model, *_FLAGS, *sizes, "--port=0", f"--data-dir={self._data}", "--offline"]
        with self.log.open("w") as log:
            output = log.fileno()
            self._serve = self._children.start(
                "kvkeep serve", command, self._environment, signal.SIGTERM, output, output
            )
        # Until the gateway has identified the model, it serves requests without the cache.
        ready = r"gateway +ready at (\S+)"
        self._wait_for("the start", lambda: self._logged(ready) and self._logged("the KV cache is in namespace"))
        self._url = self._logged(ready)[0]

    def _logged(self, pattern: str) -> list[str]:
        return re.findall(pattern, self.log.read_text(errors="replace"))

    def _wait_for(self, what: str, is_done: Callable[[], object]) -> None:
        limit = time.monotonic() + _WAIT_SECONDS
        self._children.run_until(lambda: is_done() or time.monotonic() > limit)
        if not is_done():
            raise ServeError(f"{what} took more than {_WAIT_SECONDS} s")

    def _output(self, *words: str, message: str = "") -> str:
        done = subprocess.run(
            [*_KVKEEP, *words],
            input=message,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            check=False,
        )
        if done.returncode:
            raise ServeError(done.stdout.strip())
        return done.stdout

    def chat(self, message: str, *conversation: str) -> str:
        _chat.note(f'\n$ echo "{message}" | kvkeep chat {"".join(conversation)}')
        flags = [f"--url={self._url}", "--temperature=0", "--max-tokens=24"]
        _chat.note(printed := self._output("chat", *conversation, *flags, message=message))
        return printed

    def wait_for_save(self, conversation: str) -> None:
        """The messages are durable when the answer ends, whereas their KV cache follows in the background."""
        words = ["session", "list", "--json", f"--endpoint=local:{self._data}", f"--prefix={conversation}"]
        self._wait_for("the save", lambda: any(each["blocks"] for each in json.loads(self._output(*words))["sessions"]))

    def kill(self) -> None:
        # The server is no child of the command.
        victims = [self._serve.pid, *_children_of(self._serve.pid), _stack.server_process(self._data)]
        for process in filter(None, victims):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        self._serve.wait()
        shutil.rmtree((self._data / "dram").resolve())


def _children_of(parent: int) -> list[int]:
    found = []
    for status in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            if b"\nPPid:\t%d\n" % parent in status.read_bytes():
                found.append(int(status.parent.name))
    return found


def _show(demo: _Demo) -> None:
    demo.start()
    first = demo.chat(f"The key is in the blue box. {_ROOMS} What color is the box?")
    demo.wait_for_save(conversation := re.findall(r"\[conversation (\S+)]", first)[0])
    say("kill -9", "of the server, the engine and the gateway. Their shared memory is deleted too")
    demo.kill()
    demo.start()
    second = demo.chat("Where is the key?", conversation)
    tokens, cached = map(int, re.findall(r"\[(\d+) tokens in, (\d+) of them cached", second)[-1])
    if cached * 4 < tokens * 3:
        raise ServeError(f"only {cached} of {tokens} tokens were cached, instead of at least three quarters")
    say("done", f"the conversation continued by its id, and {cached} of its {tokens} tokens were loaded from disk")


def run(model: str) -> int:
    """Returns the exit code. Raises ServeError."""
    if not os.path.isfile(model) or not _llama.arguments_for([model]):
        raise ServeError(f"{model} is no GGUF file. Name one, or leave it out for a demo without a model")
    # /tmp is often in memory.
    with tempfile.TemporaryDirectory(prefix="kvkeep-demo.", dir="/var/tmp") as folder, Children() as children:
        demo = _Demo(model, Path(folder), children)
        try:
            _show(demo)
        except ServeError:
            _chat.note("\n".join(demo.log.read_text(errors="replace").splitlines()[-20:]))
            raise
        except KeyboardInterrupt:
            return 128 + signal.SIGINT
    return 0
