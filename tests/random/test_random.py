"""`make test-random` finds every random test, counts only what has passed, and prints commands that repeat its failures."""

import re
import subprocess
import sys
from collections import Counter
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from llama_alone import comparison, rules
from random_groups import (
    LOST_HIT_RATE,
    TOO_SHORT,
    Case,
    Group,
    LlamaAlone,
    Nextest,
    Pytest,
    Simulation,
    Verdict,
    groups,
)
from random_tests import RandomTest, definitions, drawing, find, sources
from run_random import MAX_FAILED_TURNS, SEED_STEP, Record, Turn, cases_of, is_complete, next_to_run, report, run
from suite import read_suites
from testbed import ROOT, seed_or, seeds
from testbed.sequences import Violation

HELPERS = {
    "tests/server/src/seeds.rs",
    "tests/server/src/lib.rs",
    "tests/testbed/seeds.py",
    "gateway/src/fuzzing/mod.rs",
    "kvstore/core/tests/shuttle/explore.rs",
}
"""These draw cases for the tests of other files, and `DRAWS` in random_tests.py knows their functions."""
SCRIPTS = {"tests/aarch64/moves.py", "tests/rdma/rounds.py"}
"""These draw cases without pytest, and each has a group."""
FIXED_SEED = re.compile(
    r"""for seed in \d+\.\.|seed_from_u64\(\d+\)|['"]seed['"], range\(|Random\(\d+\)(?!\.randbytes)|\(['"]KVKEEP_SEED['"]"""
)
KEEPS_ITS_SEED = {
    "test_the_plan_has_the_checkpoints_of_an_answer_that_ends_near_a_block": "its lengths suit one size of a block",
    "a_page_that_was_not_flushed_is_found_old_new_or_torn": "measures the simulated disk",
    "drawn_values_have_the_given_percentiles": "measures a distribution",
    "the_distance_estimates_the_change_of_the_layers_that_differ_most": "measures an estimate",
    "red_without": "looks for a planted bug",
    "test_the_plan_has_the_bytes_that_the_connector_stores": "lists the families, and draws its cases from `seeds`",
    "a_block_without_one_of_its_eight_ranks_is_a_miss": "filler",
    "a_damaged_part_and_a_short_buffer_cost_their_neighbours_nothing": "filler",
    "concurrent_durable_appends_leave_the_space_for_token_ids": "filler",
    "the_boundary_is_the_largest_that_all_groups_can_use": "filler",
    "new_text": "filler",
    "undo": "undoes every change, whatever it draws",
    "the_shim_loses_what_no_flush_covered_and_nothing_else": "needs seeds that reach every outcome",
}


@pytest.fixture(scope="module")
def files():
    return [(file, text) for file, text in sources(ROOT) if not file.startswith("tests/random/")]


def test_every_use_of_a_seed_leads_to_a_test_that_is_found(files):
    unreached = {file for file, text in files for users in drawing(file, text) if not any(u.is_test for u in users)}
    assert unreached <= HELPERS | SCRIPTS


def test_no_test_has_a_fixed_seed_without_a_reason(files):
    """A test takes its seed from tests/server/src/seeds.rs or testbed.seeds, unless it is listed above."""
    fixed = {
        each.name
        for file, text in files
        if file not in HELPERS and FIXED_SEED.search(text)
        for each in definitions(file, text)
        if FIXED_SEED.search(each.text) and (each.is_test or re.search(r"(^|/)tests(/.*)?\.rs$|/test_\w+\.py$", file))
    }
    assert fixed - KEEPS_ITS_SEED.keys() == set()


def test_every_random_test_has_a_group_and_every_group_has_its_tests():
    tests = find(ROOT)
    known = groups(ROOT, tests)
    grouped = {test for group in known for test in group.tests}
    assert grouped >= set(tests)
    assert [test for test in grouped if test.name not in (ROOT / test.file).read_text()] == []
    assert [group.name for group in known if isinstance(group, Nextest | Pytest) and not group.tests] == []


def test_only_a_group_that_reports_each_test_has_tests():
    """Any other group would fail in every turn, because its tests have no result."""
    known = groups(ROOT, find(ROOT))
    assert [group.name for group in known if group.tests and not isinstance(group, Nextest | Pytest)] == []


def test_a_new_test_is_found_through_the_functions_of_its_file(tmp_path):
    (tmp_path / "new.rs").write_text("""
fn story() -> u64 {
    seeds(0..3).sum()
}
mod tests {
    #[tokio::test]
    #[ignore = "needs MinIO"]
    async fn through_a_helper() {
        story();
    }
    #[test]
    fn plain() {}
    #[test]
    fn planted() {
        catches("lost", story);
    }
    proptest! {
        #[test]
        fn property(n: u64) {
            check(n);
        }
    }
}
""")
    (tmp_path / "test_new.py").write_text("""
SEEDS = seeds(3)
@pytest.fixture(params=SEEDS)
def world(): ...
def test_through_a_fixture(world): ...
def test_plain(): ...
""")
    assert find(tmp_path) == [
        RandomTest("new.rs", "property", ""),
        RandomTest("new.rs", "through_a_helper", "ignore"),
        RandomTest("test_new.py", "test_through_a_fixture", ""),
    ]


def test_the_seeds_are_fixed_unless_the_variable_is_set(monkeypatch):
    monkeypatch.delenv("KVKEEP_SEED", raising=False)
    monkeypatch.delenv("KVKEEP_ROUNDS", raising=False)
    assert (seed_or(5), seeds(2), seeds(2, first=0)) == (5, range(1, 3), range(2))
    monkeypatch.setenv("KVKEEP_SEED", "70")
    assert (seed_or(5), seeds(2), seeds(2, first=0)) == (70, range(70, 72), range(70, 72))


def play(folder, *chosen, minutes=1, is_once=True):
    records = [Record(group) for group in chosen]
    run(records, minutes, 2, 70, folder, is_once)
    return records


def pytest_group(kind, folder, body):
    """Returns a group whose test runs `body` for three seeds."""
    (folder / "test_it.py").write_text(
        "import pytest\nfrom testbed import seeds\nfrom testbed.sequences import Violation\n"
        f"@pytest.mark.parametrize('seed', seeds(3))\ndef test_it(seed):\n    {body}\n"
    )
    command = f"env -C {folder} PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {sys.executable} -m pytest -p xdist.plugin"
    return kind("it", 0, command, tests=[RandomTest("test_it.py", "test_it", "")])


def verdicts(record):
    return [case.verdict for turn in record.turns for case in turn.cases]


def test_a_failure_keeps_its_log_and_its_command_repeats_it(tmp_path, capsys):
    body = "if seed == 72: pytest.skip('needs a GPU')\n    assert seed != 71"
    records = play(tmp_path, pytest_group(Pytest, tmp_path, body))
    assert verdicts(records[0]) == [Verdict.PASSED, Verdict.FAILED, Verdict.NOT_RUN]
    assert not report(records)
    printed = capsys.readouterr().out
    assert re.search("NOT RUN: it: .*needs a GPU", printed)
    assert "1 cases passed and 1 failed" in printed
    assert f"log:    {tmp_path}/it-70.log" in printed
    assert "assert 71 != 71" in (tmp_path / "it-70.log").read_text()
    command = re.search("repeat: (.*)", printed)[1]
    again = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    assert "assert 71 != 71" in again.stdout
    assert "1 failed in" in again.stdout


def test_only_a_lost_hit_of_llama_is_a_known_failure(tmp_path):
    broken = {70: rules.MORE_WORK, 71: rules.STORED_MISS, 72: "wrong tokens"}
    [record] = play(tmp_path, pytest_group(LlamaAlone, tmp_path, f"raise Violation({broken}[seed], 'details')"))
    assert verdicts(record) == [Verdict.LOST_HIT, Verdict.LOST_HIT, Verdict.FAILED]


@pytest.mark.parametrize("broken", [[rules.MORE_WORK], [rules.STORED_MISS], [rules.MORE_WORK, "wrong tokens"]])
def test_a_lost_hit_fails_its_sequence_and_hides_no_wrong_answer(monkeypatch, broken):
    turn = SimpleNamespace(step={"id": 0}, prompt="")
    deployment = MagicMock()
    deployment.__enter__().engine.process.poll.return_value = None
    monkeypatch.setattr(comparison, "Deployment", lambda: deployment)
    monkeypatch.setattr(comparison, "run_alone", lambda files, settings, steps: [(step, [turn]) for step in steps])
    monkeypatch.setattr(rules.Judge, "observe", lambda judge, step, _: judge.require(False, step["do"], turn, ""))
    with pytest.raises(Violation, match=broken[-1]):
        comparison.compare(None, Counter(), {}, [{"do": rule} for rule in broken])


@pytest.mark.parametrize(
    ("lost", "sequences", "is_accepted"), [(2, 24, True), (4, 24, False), (10, 600, True), (25, 600, False)]
)
def test_lost_hits_fail_only_if_they_significantly_exceed_the_stated_rate(tmp_path, lost, sequences, is_accepted):
    cases = [Case("", Verdict.LOST_HIT)] * lost + [Case("", Verdict.PASSED)] * (sequences - lost)
    assert report([Record(Group("llama", 1, ""), [Turn(1, tmp_path, 1, cases)])]) == is_accepted


def test_the_rate_of_lost_hits_is_the_stated_one():
    assert f"one new sequence in {1 / LOST_HIT_RATE:.0f} " in " ".join((ROOT / "tests/README.md").read_text().split())


NEXTEST_LOG = """
        PASS [   0.011s] (1/4) kvkeep-core history::tests::passes
        PASS [   0.011s] (2/4) kvkeep-tests::node powercut::skips
        SLOW [> 60.000s] (───) kvkeep-tests::node kills::is_starved
        FAIL [  61.020s] (3/4) kvkeep-tests::node kills::is_starved
    thread 'kills::is_starved' (7) panicked at tests/kills.rs:86:5:
    the rounds were too short for a result: 3
        FAIL [   0.020s] (4/4) kvkeep-tiers::nvme reads::fails
    thread 'reads::fails' (8) panicked at tests/reads.rs:1:1:
    block 3 is missing
SKIPPED powercut::skips: needs a compiler
"""


def test_a_rust_test_that_was_skipped_or_starved_has_not_passed():
    cases = cases_of(Nextest("rust", 1, "ops/dev/rust"), 70, NEXTEST_LOG, has_passed=False)
    assert [case.verdict for case in cases] == [Verdict.PASSED, Verdict.NOT_RUN, Verdict.NOT_RUN, Verdict.FAILED]
    assert cases[-1].why == "block 3 is missing"
    assert cases[-1].repeat.startswith("KVKEEP_SEED=70 PROPTEST_RNG_SEED=70 ")
    assert cases[-1].repeat.endswith("-E 'binary_id(=kvkeep-tiers::nvme) & test(=reads::fails)'")


def test_a_violation_in_the_simulation_is_repeated_with_its_own_seed():
    log = f"seed 72, after 5 ms: a session is lost\n{Simulation.SEEDS} of {Simulation.SEEDS} seeds in 3 s"
    cases = cases_of(Simulation("sim", 1, "kvkeep-sim --archive"), 70, log, has_passed=False)
    assert len(cases) == Simulation.SEEDS
    assert [case.repeat for case in cases if case.verdict is not Verdict.PASSED] == [
        "kvkeep-sim --archive --first-seed 72 --seeds 1 --verbose"
    ]


@pytest.mark.parametrize(("name", "has_passed"), [("passes", False), ("was_not_compiled", True)])
def test_a_turn_fails_if_its_command_does_or_a_test_has_no_result(name, has_passed):
    group = Nextest("rust", 1, "ops/dev/rust", tests=[RandomTest("history.rs", name, "")])
    cases = cases_of(group, 70, NEXTEST_LOG.splitlines()[1], has_passed)
    assert [case.verdict for case in cases] == [Verdict.PASSED, Verdict.FAILED]


def test_each_turn_has_another_seed_and_a_group_that_keeps_failing_stops(tmp_path):
    group = Group("fails", 0, f"echo $KVKEEP_SEED >>{tmp_path}/seeds; false")
    play(tmp_path, group, is_once=False)
    assert (tmp_path / "seeds").read_text().split() == [str(70 + n * SEED_STEP) for n in range(MAX_FAILED_TURNS)]


def test_a_group_that_did_not_run_is_named_and_a_run_of_nothing_fails(tmp_path, capsys):
    records = [Record(Group("long", 5, "true")), Record(Group("network", 0, "true"), left_out="needs root")]
    run(records, 1, 2, 70, tmp_path, is_once=True)
    assert not report(records)
    printed = capsys.readouterr().out
    assert "NOT RUN: long: a turn takes about 5 minutes" in printed
    assert "NOT RUN: network: needs root" in printed
    assert report(play(tmp_path, Group("short", 0, "true")))


def test_a_release_needs_a_result_from_every_group_and_case(tmp_path):
    def record(*cases):
        return Record(Group("group", 1, ""), [Turn(1, tmp_path, 1, list(cases))])

    passed = Case("passes", Verdict.PASSED)
    assert is_complete([record(passed)])
    assert not is_complete([record(passed), Record(Group("network", 0, "true"), left_out="needs root")])
    assert not is_complete([record(passed, Case("starved", Verdict.NOT_RUN, TOO_SHORT))])


def test_the_release_check_runs_every_group_once_with_a_fresh_seed():
    named = [
        word for suite in read_suites() for word in suite.run.partition("run_random.py --once --strict")[2].split()
    ]
    assert sorted(named) == sorted(group.name for group in groups(ROOT, []))


def simulate(chosen, minutes, jobs, slowness=1):
    """Returns the records of a run in which each turn takes a multiple of its expected time."""
    records = [Record(group) for group in chosen]
    ends = {}
    now = 0
    while True:
        waiting = [record for record in records if record not in ends]
        if len(ends) < jobs and (record := next_to_run(waiting, list(ends), minutes - now, jobs)):
            ends[record] = now + slowness * record.group.minutes
            assert sum(each.group.is_engine for each in ends) <= 1
        elif ends:
            record = min(ends, key=ends.get)
            now = ends.pop(record)
            record.turns.append(Turn(1, ROOT, slowness * record.group.minutes, [Case("", Verdict.PASSED)]))
        else:
            return records


@pytest.mark.parametrize("slowness", [1, 1.4])
def test_in_30_minutes_on_two_cores_every_group_has_a_turn(slowness):
    chosen = [group for group in groups(ROOT, []) if group.name not in ("aarch64", "rdma")]
    assert [record.group.name for record in simulate(chosen, 30, 3, slowness) if not record.turns] == []


def test_a_short_run_takes_the_cheap_groups_and_a_long_one_shares_the_time():
    chosen = [Group("dear", 4, ""), Group("cheap", 1, ""), Group("middle", 2, "")]
    assert [len(record.turns) for record in simulate(chosen, 4, 1)] == [0, 2, 1]
    assert [record.minutes for record in simulate(chosen, 60, 1)] == [20, 20, 20]
