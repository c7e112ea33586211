"""Collects the help of every command. `kvkeep` spans several Rust programs and Python, so no parser knows them all."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import kvkeep

IN_PYTHON = (["serve"], ["chat"], ["check"])
SHARED_OPTIONS = re.compile(r"^(Connection:\n +--endpoint .*\n(?: .*\n)+\nOutput:\n +--json .*\n)(?! )", re.MULTILINE)


def _help(programs: Path, words: list[str]) -> str:
    # Help texts show the values of variables, so none of the user's may reach them.
    environment = {"PATH": str(programs), "PYTHONPATH": str(Path(kvkeep.__file__).parents[1]), "COLUMNS": "100"}
    if words in IN_PYTHON:
        return subprocess.check_output([sys.executable, "-m", "kvkeep", *words, "--help"], env=environment, text=True)
    command = ["kvkeep", *words, "--help"]
    return subprocess.check_output(command, executable=programs / "kvkeepctl", env=environment, text=True)


def _subcommands(words: list[str], text: str) -> list[str]:
    listing = text.partition("\nCommands:\n")[2].partition("\n\n")[0] if words else text.partition("\nOptions")[0]
    repeated = ("help", "completions", "man") if words else ()
    return [name for name in re.findall(r"^  ([a-z][\w-]*)", listing, re.MULTILINE) if name not in repeated]


def _sections(programs: Path, words: list[str]) -> Iterator[str]:
    text = _help(programs, words)
    shown = SHARED_OPTIONS.sub("Connection and output: see the options of `kvkeep`\n", text)
    yield f"{'###' if words[1:] else '##'} {' '.join(['kvkeep', *words])}\n\n```text\n{shown}```"
    for name in _subcommands(words, text):
        yield from _sections(programs, [*words, name])


def markdown(programs: Path) -> str:
    return "\n\n".join(_sections(programs, []))
