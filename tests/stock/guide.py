"""Runs the examples and the printed commands of docs/getting-started/connectors.md and docs/reference/grpc.md."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from grpc_tools import protoc
from testbed import ROOT

from stock import tools

EXAMPLES = ROOT / "proto/examples"
VECTORS = json.loads((EXAMPLES / "vectors.json").read_text())
EXAMPLE = VECTORS["example"]


def printed(page: str, containing: str) -> str:
    """Returns the only code block of a page that contains this text."""
    blocks = re.findall(r"^```[\w,]+\n(.*?)^```$", (ROOT / "docs" / page).read_text(), re.DOTALL | re.MULTILINE)
    (block,) = (each for each in blocks if containing in each)
    return block


def environment(**variables: object) -> dict[str, str]:
    """Leaves out the caller's proxies, and the SDK, whose name the generated code shares."""
    return {"PATH": os.environ["PATH"]} | {name: str(value) for name, value in variables.items()}


def shell(commands: str, folder: Path, **variables: object) -> str:
    words = ["bash", "-euo", "pipefail", "-c", commands]
    return subprocess.check_output(words, cwd=folder, env=environment(**variables), text=True)


class Chat:
    """A running example."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self._process = process
        self.log = log.read_text

    def send(self, line: str) -> None:
        print(line, file=self._process.stdin, flush=True)

    def answer(self) -> str:
        """Returns the next line, or the error with which the program has ended."""
        return self._process.stdout.readline().strip() or self.log()

    def say(self, line: str) -> str:
        self.send(line)
        return self.answer()

    def end(self) -> int:
        self._process.stdin.close()
        return self._process.wait()


@contextmanager
def chat(language: str, folder: Path, *arguments: str, **variables: object) -> Iterator[Chat]:
    """`folder` receives the generated code and the log."""
    if language == "python":
        outputs = [f"--python_out={folder}", f"--grpc_python_out={folder}"]
        sources = map(str, ROOT.glob("proto/kvkeep/v1/*.proto"))
        assert protoc.main(["protoc", f"-I{ROOT}/proto", *outputs, *sources]) == 0
        command = [sys.executable, EXAMPLES / "python/chat.py", *arguments]
        variables["PYTHONPATH"] = folder
    else:
        command = [tools.node(), EXAMPLES / "node/chat.js", *arguments]
        variables["NODE_PATH"] = tools.node_modules()
    log = folder / f"{language}.log"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        log.open("w") as file,
        subprocess.Popen(command, stderr=file, env=environment(**variables), **pipes) as process,
    ):
        try:
            yield Chat(process, log)
        finally:
            process.kill()
