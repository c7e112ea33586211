"""The suites of suites.toml: what each runs, which code it exists to test, and what its result depends on."""

import hashlib
import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from fnmatch import fnmatchcase
from pathlib import Path

DEFINITIONS = Path(__file__).with_name("suites.toml")
ONLY_WHERE_NAMED = (
    "*.md",
    "*.md#*",
    ".ci/*",
    ".github/*",
    "bench/results/*",
    "docs/images/*",
    "ops/dev/ci/suites.toml",
    "tests/ci/*",
)
"""No program is built from these files. A suite depends on every other file, and on those of these that its `paths` name."""


class When(Enum):
    ALWAYS = "always"
    """CI runs it however late it is."""
    IN_TURN = "in turn"
    RELEASE = "release"
    """CI never chooses it."""


def matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


@dataclass(frozen=True)
class Suite:
    name: str
    run: str
    minutes: float
    paths: Sequence[str] = ()
    when: When = When.IN_TURN

    def is_touched_by(self, changed: Iterable[str]) -> bool:
        test_files = [word for word in self.run.split() if word.endswith(".py")]
        return any(matches(name, [*self.paths, *test_files]) for name in changed)

    def depends_on(self, name: str) -> bool:
        return not matches(name, ONLY_WHERE_NAMED) or self.is_touched_by([name])

    def digest(self, content: Mapping[str, str]) -> str:
        """Identifies the suite's command together with the present content of all that it depends on."""
        lines = [f"{content[name]} {name}" for name in sorted(content) if self.depends_on(name)]
        text = "\0".join([self.run, *lines])
        return hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()[:20]


def code_digest(content: Mapping[str, str]) -> str:
    """Identifies the files on which every suite depends."""
    return Suite("", "", 0).digest(content)


def expand(pattern: str, shared: Mapping[str, list[str]]) -> list[str]:
    if pattern.startswith("@"):
        alternatives = shared[pattern[1:]]
    elif braces := re.fullmatch(r"(.*)\{(.*)\}(.*)", pattern):
        alternatives = [braces[1] + word + braces[3] for word in braces[2].split(",")]
    else:
        return [pattern]
    return [plain for each in alternatives for plain in expand(each, shared)]


def read_suites() -> list[Suite]:
    tables = tomllib.loads(DEFINITIONS.read_text())
    shared = tables.pop("shared")
    suites = []
    for name, table in tables.items():
        paths = tuple(plain for pattern in table.pop("paths", []) for plain in expand(pattern, shared))
        when = When(table.pop("when", When.IN_TURN))
        suites.append(Suite(name, paths=paths, when=when, **table))
    return suites
