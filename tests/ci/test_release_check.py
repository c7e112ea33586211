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
RECORD = "ops/dev/ci/record.jsonl"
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
    "a new file": (lambda r: r.write("server/b.rs", ""), ALL),
    "a deleted file": (lambda r: (r.root / "server/a.rs").unlink(), ALL),
    "a renamed file": (lambda r: r.git("mv", "server/a.rs", "server/b.rs"), ALL),
    "a file's mode": (lambda r: (r.root / "server/a.rs").chmod(0o755), ALL),
    "a file that git ignores": (lambda r: r.write("target/a", ""), []),
    "only the record": (lambda r: None, []),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_voids_the_suites_that_depend_on_it(repository, name):
    change, voided = CHANGES[name]
    assert repository.make("release-check")
    change(repository)
    repository.commit()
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
    repository.commit()
    assert repository.make("release-check")
    assert "also failed" not in repository.printed

    repository.write("connector/a.py", "")
    repository.commit()
    assert not repository.make("release-check")
    assert states(repository)["engine"] == "FAILED"


def test_an_edit_of_the_manual_does_not_hide_a_failure_of_the_tests(repository):
    (repository.folder / "test-fails").touch()
    assert not repository.make("release-check")
    (repository.folder / "test-fails").unlink()
    repository.replace("docs/guide.md", "Some prose", "Other prose")
    repository.commit()
    assert repository.make("release-check")
    assert re.search(r"^test +passed .* also failed on this code", repository.printed, re.MULTILINE)


def test_a_failure_counts_although_the_suite_leaves_a_file_behind(tmp_path):
    repository = Repository.with_suites(tmp_path, suite("crashes", then="touch core; false"))
    assert not repository.make("release-check")
    assert states(repository) == {"crashes": "FAILED"}


def test_a_failed_suite_can_be_named_and_the_table_keeps_its_failure(repository):
    (repository.folder / "engine-fails").touch()
    assert not repository.make("release-check")
    assert "make release-check SUITES='engine'" in repository.printed
    (repository.folder / "engine-fails").unlink()
    assert repository.make("release-check", "SUITES=engine")
    assert repository.ran == ["engine"]
    assert re.search(r"^engine +passed .* also failed on this code \(1x\)", repository.printed, re.MULTILINE)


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


def test_nothing_counts_once_the_code_differs_from_what_was_built(tmp_path):
    pulls = suite("pulls", then="echo more >>server/a.rs; git -c user.name=a -c user.email=a@localhost commit -am More")
    repository = Repository.with_suites(tmp_path, pulls, suite("later"))
    assert not repository.make("release-check")
    assert "server/a.rs changed meanwhile" in repository.printed
    assert repository.ran == ["pulls"]
    assert (repository.root / RECORD).read_text() == ""


@pytest.mark.parametrize("file", ["server/a.rs", "check.log"])
def test_only_a_commit_is_checked_and_released(repository, file):
    assert repository.make("release-check")
    repository.write(file, "changed")
    assert not repository.make("release-check", "SUITES=engine")
    assert repository.ran == []
    assert f"until {file} is committed" in repository.printed


def test_git_merges_the_records_of_two_machines(repository):
    other = repository.clone("other")
    for each, names in ((repository, "test docs"), (other, "engine identities")):
        assert not each.make("release-check", f"SUITES={names}")
        each.commit()
    other.git("pull", "--no-rebase", "--no-edit")
    assert other.make("release-check", "MINUTES=0")


def test_a_suite_that_never_fits_into_the_minutes_is_named(repository):
    assert not repository.make("release-check", "MINUTES=20", "SUITES=docs")
    assert "docs, needs about 30 minutes" in repository.printed


def test_a_second_check_in_the_checkout_is_refused(tmp_path):
    repository = Repository.with_suites(tmp_path, suite("nests", then="! make release-check >../second 2>&1"))
    assert repository.make("release-check")
    assert "another release check is running" in (tmp_path / "second").read_text()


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
        ("MINUTES=-1", "", "must be 0 or more"),
        ("MINUTES=soon", "", "invalid float value: 'soon'"),
        ("SUITES=absent", "", "there is no suite absent"),
        ("MINUTES=5", "<<<<<<< HEAD", "line 1 of"),
        ("MINUTES=5", '{"suite": "test"}', "line 1 of"),
    ],
)
def test_bad_input_is_named_and_the_record_is_kept(repository, words, record, error):
    file = repository.write(RECORD, record)
    assert not repository.make("release-check", words)
    assert error in repository.printed
    assert file.read_text() == record
