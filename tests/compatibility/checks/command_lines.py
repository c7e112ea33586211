"""Subcommands, flags and environment variables of the programs, read from their help.

A name that has left the help is tried on the program, so that a hidden alias satisfies the check.
"""

import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from build import Build, read_baseline, run, write_baseline

ADVICE = "Keep the old name as a hidden alias (clap: `alias`, `hide`). A new argument must be optional."
ABOUT = """\
COMMAND: FACT. The facts are a flag, with `=` if it takes a value and with each of its possible values; `$VARIABLE`;
the number of positional arguments; and what the command requires. `global` also applies to all subcommands."""
PROGRAMS = ("kvkeepd", "kvkeepctl", "kvkeep-agent", "kvkeep-bench", "kvkeep-gateway")
POSTGRES_VARIABLES = ["PGHOST", "PGHOSTADDR", "PGPORT", "PGDATABASE", "PGUSER", "PGPASSWORD", "PGPASSFILE", "PGSERVICE"]
POSTGRES_VARIABLES += ["PGSERVICEFILE", "PGSSLMODE", "PGSSLROOTCERT", "PGSSLCERT", "PGSSLKEY"]
# Variables that no help lists, with the code that reads them.
VARIABLES = {
    "kvkeepd": ("kvstore/node/src", ["KVKEEP_LOG"]),
    "clients": (
        "kvstore/client/src",
        ["KVKEEP_ENDPOINT", "KVKEEP_TOKEN", "KVKEEP_CA", "KVKEEP_KVKEEPD", "KVKEEP_TCP_THREADS", "KVKEEP_PLAIN_BLOCKS"],
    ),
    "kvkeep-agent": ("gpu-agent/src", ["KVKEEP_CUDA_AVOID"]),
    "kvkeep-gateway": ("gateway/src", ["KVKEEP_ENGINE_KEY", "KVKEEP_API_KEY", *POSTGRES_VARIABLES]),
}


def section(text: str, title: str) -> str:
    found = re.search(rf"^{title}:\n(.*?)(?=^\S|\Z)", text, re.MULTILINE | re.DOTALL)
    return found[1] if found else ""


def arguments(text: str) -> Iterator[str]:
    """Returns the facts about the arguments in the help of a command."""
    positions = 0
    for entry in re.split(r"\n(?=  -\w|      --\w|  [<\[][A-Z])", text)[1:]:
        head = re.split(r"\s{2,}|\n", entry.strip())[0]
        listed = re.search(r"\[possible\s+values:\s+([^]]*)]", entry)
        values = (
            re.findall(r"[\w.-]+", listed[1]) if listed else re.findall(r"^ +- ([\w.-]+)(?::|$)", entry, re.MULTILINE)
        )
        if head[0] != "-":
            positions += 1
            yield from [f"argument {positions}", *(f"argument {positions}={value}" for value in values)]
        for flag in re.findall(r"(?:^|, )(--?[\w-]+)", head):
            yield from [flag + "=" * ("<" in head), *(f"{flag}={value}" for value in values)]
        yield from (f"${name}" for name in re.findall(r"\[env:\s+(\w+)", entry))


def requirements(text: str) -> str:
    """Returns the flags that a command requires, and a number for each required argument or choice of flags."""
    usage = re.sub(r"\[[^]]*]", "", re.search(r"^Usage: (.*)", text, re.MULTILINE)[1])
    usage = re.sub(r"<(?:[^<>]|<[^<>]*>)*>", "<X>", usage)
    flags = re.findall(r"(--[\w-]+)(?: <X>)?", usage)
    positions = re.sub(r"--[\w-]+(?: <X>)?", "", usage).count("<")
    return " ".join(["requires", *flags, *(f"#{at + 1}" for at in range(positions))])


def walk(build: Build, command: tuple[str, ...]) -> Iterator[tuple[str, set[str]]]:
    text = run(build.programs / command[0], *command[1:], "--help").stdout
    yield " ".join(command), {*arguments(text), requirements(text)}
    for name in re.findall(r"^  (\S+)", section(text, "Commands"), re.MULTILINE):
        if name != "help":
            yield from walk(build, (*command, name))


def walk_python(build: Build, words: tuple[str, ...] = ()) -> Iterator[tuple[str, set[str]]]:
    """The commands of `kvkeep` that are written in Python have the help of argparse, which lists all aliases."""
    text = run(
        sys.executable, "-Bm", "kvkeep", *words, "--help", PYTHONPATH=build.package, NO_COLOR=1, PATH=build.programs
    ).stdout
    if re.search("^Usage: ", text, re.MULTILINE):
        yield " ".join(["kvkeep", *words]), set(arguments(text))
        for name in [] if words else re.findall(r"^  ([a-z-]+)  +[A-Z]", text, re.MULTILINE):
            yield from walk_python(build, (name,))
        return
    facts = set()
    for indent, head in re.findall(r"^  ((?:  )?)(-\S+(?: \S+)*)", text, re.MULTILINE):
        # The description of a group lists further flags, all of which take a value.
        takes_value = bool(indent) or not head.split()[-1].startswith("-")
        facts |= {flag + "=" * takes_value for flag in re.findall(r"(?:^|, )(--?[\w-]+)", head)}
    positional = section(text, "positional arguments")
    facts |= {f"argument {at}" for at, _ in enumerate(re.findall(r"^  \w", positional, re.MULTILINE), 1)}
    yield " ".join(["kvkeep", *words]), facts
    for name in re.findall(r"^    (\w\S*)", positional, re.MULTILINE):
        yield from walk_python(build, (*words, name))


@cache
def commands(build: Build) -> dict[str, set[str]]:
    # A release can be older than a program.
    programs = [program for program in PROGRAMS if (build.programs / program).exists()]
    found = {command: facts for program in programs for command, facts in walk(build, (program,))}
    for program in programs:
        family = [facts for command, facts in found.items() if command.split()[0] == program]
        found[program] |= {f"global {fact}" for fact in set.intersection(*family) if fact[0] in "-$"}
    for reader, (folder, names) in VARIABLES.items():
        code = "".join(file.read_text().split("#[cfg(test)]")[0] for file in (build.source / folder).rglob("*.rs"))
        found.setdefault(reader, set()).update(f"${name}" for name in names if f'"{name}"' in code)
    return found | dict(walk_python(build))


def holds(build: Build, command: str, fact: str) -> bool:
    program, *words = command.split()
    today = commands(build)
    if fact in today.get(command, ()):
        return True
    if fact.startswith("global "):
        return all(holds(build, other, fact[7:]) for other in today if other.split()[0] == program)
    if program not in PROGRAMS:
        return False
    if not fact.startswith("-"):
        text = run(build.programs / program, *words, "--help", codes=(0, 2)).stdout
        if fact.startswith("requires"):
            return bool(text) and set(requirements(text).split()) <= set(fact.split())
        return fact in arguments(text)
    # clap reads the arguments before `--help`, and starts nothing. It may refuse our sample value, but not the flag.
    flag, takes_value, value = fact.partition("=")
    sample = [value or "1"] if takes_value else []
    done = run(build.programs / program, *words, flag + "".join(f"={word}" for word in sample), "--help", codes=(0, 2))
    return done.returncode == 0 or (bool(takes_value) and not value and "error: invalid value" in done.stderr)


def record(build: Build, release: Path) -> None:
    found = commands(build)
    lines = [
        f"{command}: {fact}"
        for command, facts in found.items()
        for fact in sorted(facts)
        if f"global {fact}" not in found[command.split()[0]]
    ]
    write_baseline(release / "command-lines.txt", ABOUT, lines)


def breaks(build: Build, release: Path) -> list[str]:
    lines = read_baseline(release / "command-lines.txt")
    return [f"`{line}` does not hold any more" for line in lines if not holds(build, *line.split(": "))]
