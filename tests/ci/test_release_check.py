"""`make release-check` passes exactly if every suite has passed on the present content of what it depends on."""

import os
import re
import signal

import pytest
from sample_repository import Repository, suite
from testbed import eventually

SUITES = [
    suite("test", paths=["*"], more='when = "release"'),
    suite("engine", paths=["connector/*"], more='when = "always"'),
    suite("identities", paths=["docs/guide.md#tables"]),
    suite("docs", 30, paths=["docs/*.md#examples"]),
]
ALL = ["test", "engine", "identities", "docs"]


@pytest.fixture
def repository(tmp_path):
    return Repository.with_suites(tmp_path, *SUITES)


def states(repository):
    return dict(re.findall(r"^(\w+) +(passed|FAILED|remains) ", repository.printed, re.MULTILINE))


def test_it_continues_on_another_machine_and_the_committed_record_releases_a_clone(repository):
    assert not repository.make("release-check", "MINUTES=10")
    assert states(repository) == {"test": "passed", "engine": "passed", "identities": "passed", "docs": "remains"}
    repository.commit()

    other = repository.clone("other")
    assert other.make("release-check")
    assert other.ran == ["docs"]
    other.commit()

    workflow = other.clone("workflow")
    assert workflow.make("release-check", "MINUTES=0")
    assert "this code may be released" in workflow.printed


def test_without_minutes_to_spend_it_runs_and_builds_nothing_and_refuses(repository):
    (repository.folder / "build-fails").touch()
    assert not repository.make("release-check", "MINUTES=0")
    assert repository.ran == []
    assert states(repository) == dict.fromkeys(ALL, "remains")
    assert "has failed" not in repository.printed


CHANGES = {
    "prose": (lambda r: r.replace("docs/guide.md", "Some prose", "Other prose"), ["test"]),
    "a table": (lambda r: r.replace("docs/guide.md", "| a |", "| c |"), ["test", "identities"]),
    "an example": (lambda r: r.replace("docs/guide.md", "status", "doctor"), ["test", "docs"]),
    "the direction of an example": (lambda r: r.replace("docs/guide.md", "other numbers", "restart"), ["test", "docs"]),
    "prose before an example": (lambda r: r.replace("docs/guide.md", "-->\n", "-->\nProse.\n"), ["test", "docs"]),
    "a deleted page": (lambda r: (r.root / "docs/guide.md").unlink(), ["test", "identities", "docs"]),
    "a benchmark's results": (lambda r: r.write("bench/results/a.json", "{}"), ["test"]),
    "a suite's command": (lambda r: r.replace("ops/dev/ci/suites.toml", "echo docs", "echo  docs"), ["test", "docs"]),
    "a suite's time": (lambda r: r.replace("ops/dev/ci/suites.toml", "= 30", "= 31"), ["test"]),
    "code that no suite names": (lambda r: r.write("server/a.rs", "changed"), ALL),
    "a file that git does not track": (lambda r: r.write("server/b.rs", ""), ALL),
    "a deleted file": (lambda r: (r.root / "server/a.rs").unlink(), ALL),
    "a renamed file": (lambda r: r.git("mv", "server/a.rs", "server/b.rs"), ALL),
    "a file's mode": (lambda r: (r.root / "server/a.rs").chmod(0o755), ALL),
    "a file that git ignores": (lambda r: r.write("target/a", ""), []),
    "a commit": (lambda r: r.commit(), []),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_voids_the_suites_that_depend_on_it(repository, name):
    change, voided = CHANGES[name]
    assert repository.make("release-check")
    change(repository)
    assert repository.make("release-check")
    assert repository.ran == voided


def test_a_failure_is_not_repeated_until_the_code_changes(repository):
    (repository.folder / "engine-fails").touch()
    assert not repository.make("release-check")
    assert repository.ran == ALL
    (repository.folder / "engine-fails").unlink()
    assert not repository.make("release-check")
    assert repository.ran == []
    assert states(repository)["engine"] == "FAILED"

    repository.write("connector/a.py", "mended")
    assert repository.make("release-check")
    assert "after it had failed" not in repository.printed


def test_a_failed_suite_can_be_named_and_the_table_keeps_its_failure(repository):
    (repository.folder / "engine-fails").touch()
    assert not repository.make("release-check")
    assert "make release-check SUITES='engine'" in repository.printed
    (repository.folder / "engine-fails").unlink()
    assert repository.make("release-check", "SUITES=engine")
    assert repository.ran == ["engine"]
    assert re.search(r"^engine +passed .* after it had failed on this content \(1x\)", repository.printed, re.MULTILINE)


def test_no_suite_runs_on_the_programs_of_an_earlier_build(repository):
    (repository.folder / "build-fails").touch()
    assert not repository.make("release-check")
    assert repository.ran == []
    assert states(repository) == dict.fromkeys(ALL, "remains")


def test_a_suite_must_skip_nothing_and_takes_no_settings_that_narrow_it(tmp_path):
    repository = Repository.with_suites(tmp_path, suite("shows", then="env >../environment"))
    narrowing = {"KVKEEP_ROUNDS": "1", "KVKEEP_SEED": "1", "KVKEEP_PROGRAMS": "old", "PYTEST_ADDOPTS": "-k none"}
    assert repository.make("release-check", "MINUTES=5", KVKEEP_TRACES="traces", **narrowing)
    variables = dict(line.partition("=")[::2] for line in (tmp_path / "environment").read_text().splitlines())
    assert (variables["CI"], variables["KVKEEP_TRACES"]) == ("true", "traces")
    assert variables.keys().isdisjoint([*narrowing, "MINUTES", "MAKEFLAGS"])


def test_a_pass_does_not_count_if_the_code_changed_while_the_suite_ran(tmp_path):
    repository = Repository.with_suites(tmp_path, suite("edits", then="echo more >>server/a.rs"))
    assert not repository.make("release-check")
    assert "server/a.rs changed meanwhile" in repository.printed
    repository.git("restore", "server/a.rs")
    assert not repository.make("release-check", "MINUTES=0")


def test_a_suite_that_tests_the_last_commit_waits_for_the_commit(tmp_path):
    repository = Repository.with_suites(tmp_path, suite("installs", more="clones = true"))
    repository.write("server/a.rs", "changed")
    assert not repository.make("release-check")
    assert repository.ran == []
    repository.commit()
    assert repository.make("release-check")


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interruption_keeps_the_passes_and_ends_the_running_suite(tmp_path, ending):
    waits = suite("waits", then="test -e ../go || { sleep 600 & echo $! >../pid; wait; }")
    repository = Repository.with_suites(tmp_path, suite("first"), waits)
    with repository.start("release-check") as process:
        pid = eventually(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text().strip())
        os.killpg(process.pid, ending)
        repository.printed = process.communicate()[0]
    assert states(repository) == {"first": "passed", "waits": "remains"}
    eventually(lambda: not os.path.exists(f"/proc/{pid}/cwd"))
    (tmp_path / "go").touch()
    assert repository.make("release-check")
    assert repository.ran == ["waits"]


@pytest.mark.parametrize(
    ("words", "record", "error"),
    [
        ("MINUTES=-1", "{}", "must be 0 or more"),
        ("MINUTES=soon", "{}", "invalid float value: 'soon'"),
        ("SUITES=absent", "{}", "there is no suite absent"),
        ("MINUTES=5", "<<<<<<< HEAD", "is no record of suites"),
        ("MINUTES=5", '{"test": {"passed": true}}', "is no record of suites"),
    ],
)
def test_bad_input_is_named_and_the_record_is_kept(repository, words, record, error):
    file = repository.write("ops/dev/ci/record.json", record)
    assert not repository.make("release-check", words)
    assert error in repository.printed
    assert file.read_text() == record
