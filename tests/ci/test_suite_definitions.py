"""suites.toml misses no slow test, and names the code and the pages that each suite tests."""

import re

import pytest
import skip_list
from checkout import parts_of
from choice import touched
from suite import When, matches, read_suites
from testbed import ROOT
from testbed.plugin import SLOW_SECONDS

SUITES = read_suites()


def files_in(*patterns):
    """Needs no git, which a source package lacks."""
    found = (file for pattern in patterns for file in ROOT.glob(pattern))
    return sorted(str(file.relative_to(ROOT)) for file in found if file.is_file() and "__pycache__" not in file.parts)


def names_touched_by(*changed):
    return {suite.name for suite in touched(SUITES, changed)}


def named_by(suite):
    return {ROOT / word for word in suite.run.split() if word.startswith("tests/")}


def test_every_slow_test_file_belongs_to_a_suite():
    named = {path for suite in SUITES for path in named_by(suite)}
    files = [file for marker in SLOW_SECONDS for file in (ROOT / "tests" / marker).rglob("test_*.py")]
    assert files
    assert [file for file in files if named.isdisjoint({file, file.parent})] == []
    assert [path for path in named if not path.exists()] == []


def test_every_pattern_matches_a_file_or_a_part_of_a_page():
    folders = [f"{folder.name}/**/*" for folder in ROOT.iterdir() if folder.name not in ("target", ".git", ".venv")]
    files = files_in("*", *folders)
    names = files + [part for file in files for part in parts_of(file, b"")]
    patterns = {pattern for suite in SUITES for pattern in suite.paths}
    assert [pattern for pattern in patterns if not any(matches(name, [pattern]) for name in names)] == []


def test_every_run_starts_vllm_and_may_not_skip_it():
    file = "tests/engines/vllm/test_vllm_restart.py"
    assert [suite.run for suite in SUITES if suite.when is When.ALWAYS] == [f"ops/dev/run {file}"]
    assert [name for name in skip_list.listed() if name.startswith(file)] == []


def test_a_release_needs_the_lints_and_the_tests_on_every_file():
    on_everything = [suite.run for suite in SUITES if suite.depends_on("docs/any.md") and suite.depends_on(".ci/run")]
    assert on_everything == ["make lint", "make test"]


@pytest.mark.parametrize(
    ("file", "suites"),
    [
        ("python/kvkeep/connectors/conversations.py", {"vllm-sessions", "transformers"}),
        ("python/kvkeep/connectors/identity.py", {"identities-vllm", "identities-others", "sglang", "lmcache"}),
        ("python/kvkeep/connectors/store.py", {"sglang", "lmcache"}),
        ("kvstore/client/src/get.rs", {"tcp", "vllm-alone", "sglang", "lmcache", "transformers"}),
        ("kvstore/client/src/sessions/save.rs", {"vllm-sessions"}),
        ("Cargo.lock", {"tcp", "s3"}),
    ],
)
def test_shared_code_touches_the_suites_that_test_it(file, suites):
    assert (ROOT / file).exists()
    assert names_touched_by(file) >= suites


def test_every_file_of_the_connectors_and_the_sdk_touches_a_suite():
    files = files_in("python/kvkeep/connectors/**/*.py", "python/src/**/*", "kvstore/client/src/**/*")
    assert files
    assert [file for file in files if not names_touched_by(file) - {"vllm-restart"}] == []


def test_a_change_within_the_server_touches_only_a_few_suites():
    files = files_in("kvstore/node/src/**/*", "kvstore/store/src/**/*", "kvstore/tiers/src/**/*")
    assert files
    assert [file for file in files if len(names_touched_by(file)) > 6] == []


def test_prose_touches_and_voids_only_the_checks_of_the_manual():
    for page in files_in("*.md", "docs/**/*.md"):
        assert names_touched_by(page) == {"site"}
        assert {suite.name for suite in SUITES if suite.depends_on(page)} == {"lint", "test", "site"}


def test_a_suite_depends_on_the_pages_that_its_files_read():
    pages = files_in("docs/**/*.md")
    read = set()
    for suite in SUITES:
        for path in named_by(suite):
            for file in path.rglob("*.py") if path.is_dir() else [path]:
                quoted = re.findall(r"""(?:"|\$ROOT/)(?:docs/)?([\w-]+/[\w-]+\.md)\"""", file.read_text())
                read |= {(suite, f"docs/{name}") for name in quoted if f"docs/{name}" in pages}
    assert read
    assert [(suite.name, page) for suite, page in read if not any(map(suite.depends_on, parts_of(page, b"")))] == []
