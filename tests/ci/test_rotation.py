"""Every slow test has its turn, and a failing suite fails the pipeline."""

import random
import re

import pytest
import run_suites
import skip_list
from backlog import Backlog
from rotation import LANDING_SECONDS, SHARE_MINUTES, SHARES, TEST_MINUTES, Suite, due, read_suites, touched, turn_of
from run_suites import ROOT, outcome_of, run
from testbed import seeds
from testbed.plugin import SLOW_SECONDS

SUITES = read_suites()
ROTATING = {suite.name for suite in SUITES if suite.share is not None}


def suite(name, minutes=1, share=0, command="true"):
    return Suite(name, command, minutes, share, [f"{name}/*"])


def test_every_slow_test_file_belongs_to_a_suite():
    named = {ROOT / word for suite in SUITES for word in suite.run.split() if word.startswith("tests/")}
    files = [file for marker in SLOW_SECONDS for file in (ROOT / "tests" / marker).rglob("test_*.py")]
    assert files
    assert [file for file in files if named.isdisjoint({file, file.parent})] == []
    assert [path for path in named if not path.exists()] == []


def test_every_pattern_matches_a_file():
    assert [pattern for suite in SUITES for pattern in suite.paths if not any(ROOT.glob(pattern))] == []


@pytest.mark.parametrize("share", range(SHARES))
def test_a_share_fits_into_the_budget(share):
    assert sum(suite.minutes for suite in SUITES if suite.share == share) <= SHARE_MINUTES


@pytest.mark.parametrize("seed", seeds(10, first=0))
def test_any_cycle_of_landings_runs_every_suite(seed):
    rng = random.Random(seed)
    times = [0]
    runs = []
    for _ in range(4 * SHARES):
        end = times[-1] + LANDING_SECONDS + rng.choice([1, 1800, 86_400])
        times += [*sorted(end - rng.randrange(LANDING_SECONDS) for _ in range(rng.randrange(40))), end]
        runs.append({suite.name for suite in due(SUITES, turn_of(times, {}))})
    for first in range(len(runs) - SHARES):
        assert set().union(*runs[first : first + SHARES]) == ROTATING


def test_every_suite_is_the_first_of_its_share_some_time():
    turns = range(SHARES * len(SUITES))
    assert {due(SUITES, turn)[0].name for turn in turns} == ROTATING


def test_a_landing_that_took_long_can_name_its_share():
    times = [n * (LANDING_SECONDS + 1) for n in range(5)]
    assert [turn_of(times[:count], {}) for count in (1, 4)] == [1, 4]
    assert [turn_of(times[:count], {times[3]: 2}) for count in (1, 4, 5)] == [1, 2, 3]


def test_a_change_touches_suites_through_their_paths_and_test_files():
    long = suite("long", 4)
    short = suite("short", 2)
    edited = suite("edited", command="ops/dev/run tests/test_edited.py")
    changed = ["long/a", "short/deep/a", "tests/test_edited.py"]
    assert touched([long, short, suite("untouched"), edited], changed) == [edited, short, long]


def test_a_failure_fails_the_run_and_the_other_suites_still_run(tmp_path):
    assert not run([suite("bad", command="false | true"), suite("good", command=f"touch {tmp_path}/ran")], 60)
    assert (tmp_path / "ran").exists()


def test_a_suite_that_would_end_too_late_is_named_and_not_started(capsys):
    assert run([suite("long", 61, command="false"), suite("short")], 60)
    output = capsys.readouterr().out
    assert "long: NOT RUN" in output and "short: passed" in output


def test_touched_suites_get_the_time_that_even_the_longest_share_leaves(capsys):
    suites = [suite("due", SHARE_MINUTES), suite("touched")]
    for slowness, passed in ((1, ["due", "touched"]), (2, ["touched"])):
        assert run(suites, SHARE_MINUTES + 5, slowness * TEST_MINUTES)
        assert re.findall(r"(\w+): passed", capsys.readouterr().out) == passed


def test_a_suite_that_hangs_fails():
    assert outcome_of(suite("hangs", command="sleep 1000 | cat"), 0.01) == "FAILED at its time limit"


def test_a_suite_that_outlasts_the_run_is_stopped_and_stays_due(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(run_suites, "OVERTIME_MINUTES", 0)
    slow = suite("slow", 0.001, command="sleep 20")
    backlog = Backlog([slow], tmp_path / "due")
    backlog.add([slow])
    assert run([slow], 0.01, backlog=backlog)
    assert "slow: NOT FINISHED" in capsys.readouterr().out
    assert backlog.suites == [slow]


@pytest.fixture
def pipeline(tmp_path, monkeypatch):
    """Runs the command of .ci/run for a share, and returns the suites that it has started."""
    ran = tmp_path / "ran"
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    shares = {"engine": None, "first": 1, "long": 1, "second": 2, "third": 3}
    minutes = {"long": 30}
    command = "echo {0} >> {1}/ran; test ! -e {1}/{0}-fails"
    suites = [
        suite(name, minutes.get(name, 1), share, command.format(name, tmp_path)) for name, share in shares.items()
    ]
    monkeypatch.setattr(run_suites, "read_suites", lambda: suites)

    def start(share, minutes):
        ran.write_text("")
        monkeypatch.setattr(run_suites, "for_last_commit", lambda *_: (due(suites, share), []))
        monkeypatch.setattr("sys.argv", ["run_suites.py", f"--within={minutes}"])
        run_suites.main()
        return ran.read_text().split()

    return start


def test_a_suite_that_was_skipped_stays_due_and_comes_before_the_next_share(pipeline, capsys):
    assert pipeline(1, minutes=5) == ["engine", "first"]
    assert "not done, and first in the next run: long" in capsys.readouterr().out
    assert pipeline(2, minutes=5) == ["engine", "second"]
    assert pipeline(3, minutes=60) == ["engine", "long", "third"]
    assert pipeline(2, minutes=60) == ["engine", "second"]


def test_a_suite_that_failed_stays_due(pipeline, tmp_path):
    (tmp_path / "second-fails").touch()
    with pytest.raises(SystemExit, match="1"):
        pipeline(2, minutes=60)
    (tmp_path / "second-fails").unlink()
    assert pipeline(3, minutes=60) == ["engine", "second", "third"]


def test_the_backlog_forgets_a_suite_that_no_longer_exists(tmp_path):
    Backlog([], tmp_path / "due").add([suite("gone"), suite("kept")])
    assert Backlog([suite("kept")], tmp_path / "due").suites == [suite("kept")]


def test_the_engine_runs_even_if_no_time_is_left_and_its_failure_fails_the_run(pipeline, tmp_path):
    assert pipeline(1, minutes=-5) == ["engine"]
    (tmp_path / "engine-fails").touch()
    with pytest.raises(SystemExit, match="1"):
        pipeline(1, minutes=-5)


def test_every_run_starts_vllm_and_may_not_skip_it():
    file = "tests/engines/vllm/test_vllm_restart.py"
    assert [suite.run for suite in SUITES if suite.share is None] == [f"ops/dev/run {file}"]
    assert [name for name in skip_list.listed() if name.startswith(file)] == []
