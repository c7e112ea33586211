"""Reads releases.txt. As a program, it prints the commits of the releases that a suite of upgrades runs:

    python3 tests/compatibility/release_list.py package|server|gateway [oldest|newest|other|VERSION|COMMIT]

Without a choice, it prints the oldest, one other if there is any, and the newest.
"""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LIST = ROOT / "tests/compatibility/releases.txt"
COMMITS = dict(line.split() for line in LIST.read_text().splitlines() if not line.startswith("#"))
"""The commit of each version, the oldest first."""
# The protocol of 0.1.0 is exempt from compatibility, and the gateway has a database from 0.4.0 on.
OLDEST = {"package": "0.2.0", "server": "0.2.0", "gateway": "0.4.0"}


def numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def since(first: str) -> list[str]:
    """Returns the versions from `first` on."""
    return [version for version in COMMITS if numbers(version) >= numbers(first)]


def choose(versions: list[str], choice: str | None, turn: int) -> list[str]:
    """Returns those of `versions` that `choice` means. The releases between the oldest and the newest take turns."""
    between = versions[1:-1]
    other = [between[turn % len(between)]] if between else []
    if choice is None:
        return list(dict.fromkeys([versions[0], *other, versions[-1]]))
    roles = {"oldest": versions[:1], "newest": versions[-1:], "other": other}
    chosen = roles.get(choice, [choice] if choice in versions else [])
    if not chosen:
        raise LookupError(f"'{choice}' names none of the releases that this check can run: {', '.join(versions)}")
    return chosen


def git(*words: str) -> str:
    """Returns an empty text if git fails."""
    return subprocess.run(["git", "-C", ROOT, *words], stdout=subprocess.PIPE, text=True, check=False).stdout.strip()


def main(program: str, choice: str | None = None) -> None:
    # Committing the result of a suite must not change what that suite tests.
    turn = int(git("rev-list", "--count", "HEAD", "--", "kvstore"))
    try:
        versions = choose(since(OLDEST[program]), choice, turn)
    except LookupError as error:
        commit = git("rev-parse", "--quiet", "--verify", f"{choice}^{{commit}}")
        if not commit:
            sys.exit(f"kvkeep: {error}. Pass oldest, newest, other, one of these versions, or a commit")
        print(commit)
        return
    for version in versions:
        print(
            f"kvkeep: the old {program} is that of release {version} (turn {turn})",
            file=sys.stderr,
        )
        print(COMMITS[version])


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3) or sys.argv[1] not in OLDEST:
        sys.exit(__doc__)
    main(*sys.argv[1:])
