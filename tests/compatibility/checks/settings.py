"""The settings of kvkeepd. The server must accept each setting of the release with the value of its sample file."""

import re
import tempfile
from functools import cache
from pathlib import Path

from build import Build, read_baseline, run, write_baseline

ADVICE = "Keep the old name as an alias (serde: `alias`), and keep accepting the old values."
ABOUT = "Every setting of `kvkeepd config sample` with its default or an example, and the other values of those that are a choice."
UNKNOWN = "no-such-value"


@cache
def refusal(build: Build, line: str) -> str:
    """Returns why the server cannot parse a file with this line, or an empty string if it can."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "kvkeep.toml")
        # The last line is always refused. It shows that the parser has accepted the first, and it ends the program before
        # it examines this machine or the files that the examples name.
        file.write_text(f"{line}\nzz_end = 0\n")
        said = run(
            build.programs / "kvkeepd", "--config", file, "config", "check", codes=(1, 2), cwd=Path(folder)
        ).stderr
    return "" if "zz_end" in said else " ".join(said.replace(str(file), "the file").split())


def record(build: Build, release: Path) -> None:
    lines = []
    section = ""
    for line in run(build.programs / "kvkeepd", "config", "sample").stdout.splitlines():
        if line.startswith("["):
            section = line.strip("[]") + "."
        elif found := re.fullmatch(r"#(\w+) = (.*)", line):
            name = section + found[1]
            value = found[2]
            said = refusal(build, f'{name} = "{UNKNOWN}"') if value.startswith('"') else ""
            choices = re.findall(r"`([\w-]+)`", said.partition("expected")[2]) if "unknown variant" in said else []
            lines += [f"{name} = {choice}" for choice in dict.fromkeys([value, *(f'"{word}"' for word in choices)])]
    write_baseline(release / "settings.txt", ABOUT, lines)


def breaks(build: Build, release: Path) -> list[str]:
    if not refusal(build, "dram.no_such_setting = 1"):
        raise RuntimeError("kvkeepd does not name an unknown setting, so settings.py cannot tell which ones it accepts")
    refusals = {line: refusal(build, line) for line in read_baseline(release / "settings.txt")}
    return [f"`{line}` is refused: {said[:200]}" for line, said in refusals.items() if said]
