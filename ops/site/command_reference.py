"""Collects the help of every command. `kvkeep` spans several Rust programs and Python, so no parser knows them all."""

import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import kvkeep

IN_PYTHON = (["serve"], ["chat"], ["check"])
SHARED_OPTIONS = re.compile(r"^(Connection:\n +--endpoint .*\n(?: .*\n)+\nOutput:\n +--json .*\n)(?! )", re.MULTILINE)
HELP_AND_VERSION = re.compile(r"^ +(-h, --help|-V, --version)\s+(Print|show) .*\n", re.MULTILINE)
ARGPARSE_USAGE = re.compile(r"\Ausage: .* \[-h\].*\n( .*\n)*")
"""Each release of Python arranges this summary of the flags in its own way."""
GROUP_OF_FLAGS = re.compile(r"^(?P<title>[A-Z][\w ,]*):\n +-.*(\n .*)*", re.MULTILINE)
MIN_REPEATED_WORDS = 60
"""A shorter group is easier to read again than to look up."""
LINE_WIDTH = 150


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


def _commands(programs: Path, words: list[str]) -> Iterator[tuple[str, str]]:
    """Yields the name and the help of a command, and those of all commands below it."""
    text = _help(programs, words)
    yield " ".join(["kvkeep", *words]), text
    for name in _subcommands(words, text):
        yield from _commands(programs, [*words, name])


def _without_noise(text: str) -> str:
    """Leaves out what every command has, and the empty lines within a group of flags."""
    text = re.sub(r" +$", "", text, flags=re.MULTILINE)
    text = SHARED_OPTIONS.sub("Connection and output: as for `kvkeep`\n", text)
    text = ARGPARSE_USAGE.sub("", text)
    text = HELP_AND_VERSION.sub("", text)
    text = re.sub(r"\n\n+(?= +(-|\[|Possible values:))", "\n", text)
    text = re.sub(r"^[Oo]ptions:\n(?! )", "", text, flags=re.MULTILINE)
    return re.sub(r"\n{3,}", "\n\n", text).strip()


def _without_repetitions(command: str, text: str, first_with: dict[str, str]) -> str:
    """Replaces a long group of flags by the name of the first command that has it. `first_with` collects these names."""

    def shortened(group: re.Match[str]) -> str:
        words = group[0].split()
        first = first_with.setdefault(" ".join(words), command)
        if first == command or len(words) < MIN_REPEATED_WORDS:
            return group[0]
        return f"{group['title']}: as for `{first}`"

    return GROUP_OF_FLAGS.sub(shortened, text)


def markdown(programs: Path) -> str:
    first_with: dict[str, str] = {}
    links = []
    sections = []
    for command, text in _commands(programs, []):
        depth = command.count(" ")
        if depth == 1:
            links.append(f"[{command.removeprefix('kvkeep ')}](#{command.replace(' ', '-')})")
        shown = _without_repetitions(command, _without_noise(text), first_with)
        sections.append(f"{'###' if depth > 1 else '##'} {command}\n\n```text\n{shown}\n```")
    contents = textwrap.fill(f"Commands: {', '.join(sorted(links))}.", LINE_WIDTH, break_on_hyphens=False)
    return "\n\n".join([contents, *sections])
