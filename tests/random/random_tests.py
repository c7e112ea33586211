"""Finds the random tests in the source, so that nobody has to maintain a list of them.

A test is random if it stands in `proptest!`, or if it takes a seed from tests/server/src/seeds.rs or tests/testbed/seeds.py, itself or
through other functions of its file. Like ops/dev/structure, this needs Rust code in the format of rustfmt.
"""

import ast
import itertools
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

DRAWS = {
    "seed": re.compile(r"(?<![\w.])(seed_or|seeds)\("),
    "kvkeep_tests": re.compile(r"(?<![\w.])seed\("),
    "TestRunner": re.compile(r"TestRunner::"),
    "crate::explore": re.compile(r"(?<![\w.])random\("),
    "Parser": re.compile(r"\.fuzz\("),
}
"""The calls that draw cases from the seed. Each counts only in a file that contains its key."""
PLANTS_A_BUG = re.compile(r"\bcatches\(|\bdeterministic_rng\(")
"""Such a test shows that the fixed seeds notice a bug. Other seeds may miss it, which is no fault of the product."""

RUST_FUNCTION = re.compile(
    r"^( *)((?:#\[[^\n]*\n\1)*)(?:pub(?:\(\w+\))? )?(?:async )?fn (\w+)(?:[^\n]*[;}]$|.*?^\1})",
    re.DOTALL | re.MULTILINE,
)
PROPTEST_BLOCK = re.compile(r"^( *)proptest! \{$.*?^\1}", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Definition:
    """A function, or in Python anything else with a name at the top of a file."""

    name: str
    text: str
    is_test: bool
    is_property: bool = False


@dataclass(frozen=True, order=True)
class RandomTest:
    file: str
    name: str
    mark: str
    """`ignore` for a Rust test with that attribute, `llama` in a Python file with that marker, and otherwise empty."""


def sources(root: Path) -> Iterator[tuple[str, str]]:
    """Yields the path and the text of each file of Rust or Python."""
    for folder, folders, files in os.walk(root):
        # The tests of releases stay as they were released.
        folders[:] = sorted(name for name in folders if name not in ("target", "releases") and name[0] != ".")
        for name in sorted(files):
            if name.endswith((".rs", ".py")):
                path = Path(folder, name)
                yield str(path.relative_to(root)), path.read_text()


def definitions(file: str, text: str) -> Iterator[Definition]:
    if file.endswith(".rs"):
        blocks = [range(*block.span()) for block in PROPTEST_BLOCK.finditer(text)]
        for function in RUST_FUNCTION.finditer(text):
            is_test = bool(re.search(r"#\[(tokio::)?test\b", function[2]))
            is_property = any(function.start() in block for block in blocks)
            yield Definition(function[3], function[0], is_test, is_property)
        return
    for node in ast.parse(text).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            is_test = Path(file).name.startswith("test_") and node.name.startswith(("test_", "Test"))
            yield Definition(node.name, ast.unparse(node), is_test)
        else:
            for name in ast.walk(node):
                if isinstance(name, ast.Name) and isinstance(name.ctx, ast.Store):
                    yield Definition(name.id, ast.unparse(node), is_test=False)


def with_users(used: Definition, candidates: list[Definition]) -> list[Definition]:
    """Returns `used`, and the candidates that name it, directly or through other candidates."""
    found = [used]
    for definition in found:
        if not definition.is_test:
            name = re.compile(rf"\b{definition.name}\b")
            found += [each for each in candidates if each not in found and name.search(each.text)]
    return found


def drawing(file: str, text: str) -> Iterator[list[Definition]]:
    """Yields each definition that draws cases, followed by those that use it."""
    calls = [call for key, call in DRAWS.items() if key in text and call.search(text)]
    if calls or "proptest!" in text:
        defined = list(definitions(file, text))
        for each in defined:
            if each.is_property or any(call.search(each.text) for call in calls):
                yield with_users(each, defined)


def tests_in(file: str, text: str) -> Iterator[RandomTest]:
    for each in itertools.chain.from_iterable(drawing(file, text)):
        if not each.is_test or PLANTS_A_BUG.search(each.text):
            continue
        if file.endswith(".rs"):
            yield RandomTest(file, each.name, "ignore" if "#[ignore" in each.text else "")
        else:
            yield RandomTest(file, each.name, "llama" if "pytest.mark.llama" in text else "")


def find(root: Path) -> list[RandomTest]:
    return sorted({test for file, text in sources(root) for test in tests_in(file, text)})
