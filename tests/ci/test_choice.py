"""CI runs the suites that a change touches, then those whose last pass is oldest, and a failing suite fails the pipeline."""

import json
import random
from dataclasses import asdict

import pytest
import suite_runner
from choice import for_ci
from sample_repository import Repository, suite
from suite import Suite
from suite_results import Record, Result
from suite_runner import TEST_MINUTES, Outcome, Runner, execute
from testbed import seeds

SUITES = [
    suite("random", more='when = "release"', paths=["*"]),
    suite("engine", more='when = "always"'),
    suite("server", paths=["server/*"]),
    suite("long", 30, paths=["connector/*"]),
    suite("short", paths=["connector/*"]),
    suite("site", paths=["*.md"]),
    suite("docs", 30, paths=["docs/*.md#examples"]),
]


@pytest.fixture
def repository(tmp_path):
    return Repository.with_suites(tmp_path, *SUITES)


def pipeline(repository, minutes=600, **variables):
    return repository.make("test-slow", f"SUITES=--within={minutes}", CI="true", **variables)


def passed_in_order(repository, *names):
    """Commits a record in which the suites have passed on other content."""
    results = [
        Result(name, True, f"2020-01-{day:02} 00:00:00", 1, "other", "other") for day, name in enumerate(names, 1)
    ]
    repository.write("ops/dev/ci/record.jsonl", "\n".join(json.dumps(asdict(result)) for result in results))
    repository.commit()


def test_touched_suites_come_first_and_then_the_oldest_pass(repository):
    passed_in_order(repository, "docs", "server", "long", "short")
    repository.write("connector/a.py", "changed")
    repository.commit()
    assert pipeline(repository)
    assert repository.ran == ["engine", "short", "long", "site", "docs", "server"]


def test_the_passes_of_ci_stay_in_its_cache_and_make_room_for_the_others(repository):
    passed_in_order(repository, "site", "server", "short", "docs", "long")
    assert pipeline(repository, minutes=10)
    assert repository.ran == ["engine", "site", "server", "short"]
    assert "docs: NOT RUN" in repository.printed
    assert repository.git("status", "--porcelain") == b""
    assert pipeline(repository)
    assert repository.ran[:3] == ["engine", "docs", "long"]


def test_a_pass_outside_ci_is_not_kept_because_it_may_have_skipped_tests(repository):
    assert repository.make("test-slow", "SUITES=short")
    assert not (repository.folder / "cache").exists()


def test_a_touched_suite_that_has_passed_on_this_content_gives_way(repository):
    passed_in_order(repository, "site", "server", "docs", "long")
    repository.write("connector/a.py", "changed")
    assert repository.make("test-slow", "SUITES=short", CI="true")
    assert pipeline(repository)
    assert repository.ran == ["engine", "long", "site", "server", "docs", "short"]


def test_a_failure_fails_the_run_and_its_suite_follows_the_touched_ones_next_time(repository):
    passed_in_order(repository, "docs", "short", "long", "server", "site")
    (repository.folder / "long-fails").touch()
    assert not pipeline(repository)
    assert repository.ran == ["engine", "docs", "short", "long", "server", "site"]
    repository.write("server/a.rs", "changed")
    assert not pipeline(repository)
    assert repository.ran[:3] == ["engine", "server", "long"]


def test_the_engine_runs_even_if_no_time_is_left_and_its_failure_fails_the_run(repository):
    assert pipeline(repository, minutes=-5)
    assert repository.ran == ["engine"]
    (repository.folder / "engine-fails").touch()
    assert not pipeline(repository, minutes=-5)


def touched(repository, **variables):
    assert repository.make("test-slow", "SUITES=--touched", **variables), repository.printed
    return repository.ran


def test_a_typo_in_prose_touches_only_the_site_even_after_a_large_landing(repository):
    repository.write("connector/a.py", "changed")
    repository.commit()
    clone = repository.clone("developer")
    clone.replace("docs/guide.md", "Some prose", "Other prose")
    assert touched(clone) == ["site"]
    clone.commit(seconds_later=60)
    assert touched(clone) == ["site"]
    clone.replace("docs/guide.md", "status", "doctor")
    assert touched(clone) == ["site", "docs"]


def test_the_change_of_a_pushed_branch_is_all_that_main_lacks(repository):
    clone = repository.clone("developer")
    clone.git("switch", "--create", "branch")
    clone.write("server/a.rs", "changed")
    clone.commit()
    clone.git("push", "--set-upstream", "origin", "branch")
    clone.write("NEWS.md", "")
    assert touched(clone) == ["server", "site"]


def test_a_fresh_clone_takes_the_last_landing_unless_a_base_is_given(repository):
    for file, seconds_later in (("connector/a.py", 86_400), ("server/a.rs", 86_400), ("NEWS.md", 3600)):
        repository.write(file, "changed")
        repository.commit(seconds_later)
    clone = repository.clone("ci")
    assert touched(clone) == ["server", "site"]
    assert touched(clone, CI_BASE="HEAD~1") == ["site"]
    assert touched(clone, CI_BASE="HEAD~3") == ["server", "short", "site", "long"]
    assert not clone.make("test-slow", CI_BASE="absent")
    assert "this clone has no commit absent" in clone.printed


@pytest.mark.parametrize("seed", seeds(10))
def test_every_suite_gets_its_turn_whatever_the_changes_touch(seed):
    rng = random.Random(seed)
    suites = [Suite(f"s{number}", "true", 1, [f"s{number}/*"]) for number in range(20)]
    results = {}
    for run in range(len(suites)):
        changed = [f"{each.name}/a" for each in rng.sample(suites[:5], 2)]
        for each, _ in for_ci(suites, changed, results, {"code": str(run)})[:3]:
            results[each.name] = Result(each.name, True, f"{run:04}", 1, "other", "other")
    assert results.keys() == {each.name for each in suites}


def test_a_pipeline_that_keeps_losing_its_cache_begins_with_other_suites():
    suites = [Suite(f"s{number}", "true", 1) for number in range(10)]
    firsts = {for_ci(suites, [], {}, {"code": str(run)})[0][0].name for run in range(100)}
    assert firsts == {each.name for each in suites}


def test_a_slow_machine_starts_fewer_suites():
    long = Suite("long", "true", 30)
    for slowness, left_out in ((1, []), (2, [long])):
        runner = Runner(40)
        runner.learn(TEST_MINUTES, slowness * TEST_MINUTES)
        assert runner.run_all([long, Suite("short", "true", 1)]) == left_out


def test_a_failure_within_a_pipe_fails():
    assert execute("false | true", 1) is Outcome.FAILED


def test_a_suite_that_hangs_fails_even_if_it_ignores_the_request_to_stop(monkeypatch):
    monkeypatch.setattr(suite_runner, "STOP_SECONDS", 0.1)
    assert execute("trap '' TERM; sleep 1000 | cat", 0.01) is Outcome.TOO_LONG


def test_a_suite_that_outlasts_the_run_is_stopped_and_has_no_result(tmp_path, monkeypatch):
    monkeypatch.setattr(suite_runner, "OVERTIME_MINUTES", 0)
    monkeypatch.setattr(suite_runner.checkout, "content", dict)
    record = Record(tmp_path / "record.jsonl")
    runner = Runner(0.01, record)
    runner.run(Suite("slow", "sleep 600", 0.001))
    assert "slow: NOT FINISHED" in runner.lines[0]
    assert not runner.has_failed
    assert record.results == []
