"""Divides the random tests into groups. One command runs a group with one seed, and its log gives the result of each case."""

import glob
import os
import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from fnmatch import fnmatch
from pathlib import Path

from random_tests import RandomTest

LOST_HIT = re.compile(r"[\w.]*Violation: (computes more than the engine alone|misses what is stored): ")
LOST_HIT_RATE = 1 / 60
"""The share of new sequences in which llama.cpp loses a hit, as tests/README.md states it."""
TOO_SHORT = "the rounds were too short for a result"
"""A crash test ends with this if it found nothing wrong, but the machine was too busy for its clients to store enough."""


class Verdict(Enum):
    PASSED = "passed"
    FAILED = "failed"
    LOST_HIT = "lost hits"
    NOT_RUN = "not run"


@dataclass(frozen=True)
class Case:
    name: str
    verdict: Verdict
    why: str = ""
    repeat: str = ""
    """The command for this case alone. Without one, only the whole turn repeats it."""


@dataclass(frozen=True)
class Group:
    """A command that passes or fails as a whole."""

    name: str
    minutes: float
    """The expected time of a turn beside two others on two cores."""
    run: str
    """The command, which gets the seed in KVKEEP_SEED."""
    lacks: str = ""
    """Why this machine cannot run the group."""
    costs: str = ""
    """Why the group runs only if it is named."""
    is_engine: bool = False
    """An engine takes all processors and gigabytes of memory, so only one such group runs at a time."""
    tests: Sequence[RandomTest] = ()

    def command(self, seed: int) -> str:
        return f"export KVKEEP_SEED={seed}; {self.run}"

    def cases(self, seed: int, log: str, has_passed: bool) -> Iterator[Case]:
        if has_passed:
            yield Case(self.name, Verdict.PASSED)


class Simulation(Group):
    SEEDS = 40

    def command(self, seed: int) -> str:
        return f"{self.run} --first-seed {seed} --seeds {self.SEEDS} --threads 1"

    def cases(self, seed: int, log: str, has_passed: bool) -> Iterator[Case]:
        broken = dict(re.findall(r"^seed (\d+), after \d+ ms: (.*)", log, re.MULTILINE))
        for each in map(str, range(seed, seed + self.SEEDS)):
            if each in broken:
                repeat = f"{self.run} --first-seed {each} --seeds 1 --verbose"
                yield Case(f"seed {each}", Verdict.FAILED, broken[each], repeat)
            elif f"{self.SEEDS} of {self.SEEDS} seeds" in log:
                yield Case(f"seed {each}", Verdict.PASSED)


class Nextest(Group):
    STATUS = re.compile(r"^ *([A-Z][A-Z +-]*) \[ *[\d.]+s\] (?:\([ \d/]+\) )?(\S+) (\S+)$", re.MULTILINE)

    def for_filter(self, seed: int, expression: str) -> str:
        # Otherwise proptest would write a failure into the source tree, and every later run would begin with it.
        variables = f"KVKEEP_SEED={seed} PROPTEST_RNG_SEED={seed} PROPTEST_DISABLE_FAILURE_PERSISTENCE=1"
        return f"{variables} {self.run} --ignore-default-filter -E '{expression}'"

    def command(self, seed: int) -> str:
        names = "|".join(sorted({test.name for test in self.tests}))
        output = "--color never --status-level pass --final-status-level none --failure-output immediate"
        return f"{self.for_filter(seed, f'test(/(^|::)({names})$/)')} --test-threads 2 {output}"

    def cases(self, seed: int, log: str, has_passed: bool) -> Iterator[Case]:
        skipped = dict(re.findall(r"^SKIPPED (\S+): (.*)", log, re.MULTILINE))
        words = self.STATUS.split(log)[1:]
        for status, binary, name, output in zip(*(words[column::4] for column in range(4)), strict=True):
            if status == "SLOW":
                continue
            if status in ("PASS", "LEAK"):
                yield Case(name, Verdict.NOT_RUN, skipped[name]) if name in skipped else Case(name, Verdict.PASSED)
            elif status == "FAIL" and TOO_SHORT in output:
                yield Case(name, Verdict.NOT_RUN, TOO_SHORT)
            else:
                panic = re.search(r"panicked at .*\n *(.*)", output)
                repeat = self.for_filter(seed, f"binary_id(={binary}) & test(={name})")
                yield Case(name, Verdict.FAILED, panic[1] if panic else status, repeat)


class Pytest(Group):
    STATUS = re.compile(r"^(PASSED|FAILED|ERROR|SKIPPED) (\S+\.py[\w:]*(?:\[.*?\])?)(?: - (.*))?$", re.MULTILINE)

    def command(self, seed: int) -> str:
        names = " ".join(f"{test.file}::{test.name}" for test in self.tests)
        # With this verbosity, the summary does not shorten the reason of a failure.
        return f"KVKEEP_SEED={seed} {self.run} -n0 -vvv --color=no -rpfEs --no-fold-skipped {names}"

    def cases(self, seed: int, log: str, has_passed: bool) -> Iterator[Case]:
        for status, name, why in self.STATUS.findall(log.rpartition(" short test summary info ")[2]):
            if status == "FAILED":
                yield Case(name, self.verdict_of(why), why, f"KVKEEP_SEED={seed} {self.run} {shlex.quote(name)}")
            else:
                # An error belongs to a fixture, which may depend on all cases of the turn.
                verdicts = {"PASSED": Verdict.PASSED, "SKIPPED": Verdict.NOT_RUN, "ERROR": Verdict.FAILED}
                yield Case(name, verdicts[status], why)

    def verdict_of(self, failure: str) -> Verdict:
        return Verdict.FAILED


class LlamaAlone(Pytest):
    def command(self, seed: int) -> str:
        # Shrinking each lost hit would take minutes. The command that repeats a case shrinks it.
        return f"KVKEEP_SHRINK_SECONDS=0 {super().command(seed)}"

    def verdict_of(self, failure: str) -> Verdict:
        return Verdict.LOST_HIT if LOST_HIT.match(failure) else Verdict.FAILED


def unless(is_met: object, reason: str) -> str:
    return "" if is_met else reason


def groups(root: Path, tests: Sequence[RandomTest]) -> list[Group]:
    """Each test belongs to the first group that takes it, and the last ones take whatever is left."""
    left = list(tests)

    def take(*patterns: str, mark: str | None = None) -> list[RandomTest]:
        taken = [test for test in left if mark in (None, test.mark) and any(fnmatch(test.file, p) for p in patterns)]
        left[:] = [test for test in left if test not in taken]
        return taken

    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "kvkeep")
    programs = os.environ.get("KVKEEP_PROGRAMS", "target/debug")
    simulate = shlex.quote(f"{programs}/kvkeep-sim")
    is_root = os.geteuid() == 0
    has_minio = shutil.which("minio") or shutil.which("micromamba") or (root / "target/minio").exists()
    no_minio = unless(has_minio, "needs MinIO, or micromamba to install it")
    no_root = unless(is_root, "needs root")
    no_fuzzer = unless(is_root or glob.glob("/usr/lib/llvm-*/lib/clang/*/lib/linux/*fuzzer*"), "needs libclang-rt-dev")
    no_engines = unless(any(cache.glob("engines/*/complete")), "installs 7 GB of engines")

    def engine(name: str, minutes: float, variables: str, tests: list[RandomTest]) -> Group:
        return Pytest(name, minutes, f"{variables} ops/dev/run".strip(), costs=no_engines, is_engine=True, tests=tests)

    llama_alone = take("tests/gateway/test_llama_alone.py")
    transformers = take("tests/engines/transformers/*")
    # This one runs the others again in a process of its own.
    transformers.append(
        RandomTest("tests/engines/transformers/test_transformers_alone.py", "test_the_newest_release_passes_too", "")
    )
    operator = (
        "ops/dev/with-s3 ops/dev/run --script tests/procedures/main.py --s3 --jobs 1 --seeds 2 --seed $KVKEEP_SEED"
    )
    vllm_pod = "ops/dev/run --script tests/lifecycle/main.py --vllm --seeds 1 --seed $KVKEEP_SEED"
    return [
        Simulation("sim-cluster", 0.3, simulate),
        Simulation("sim-archive", 1.3, f"{simulate} --archive"),
        Simulation("sim-disasters", 0.5, f"{simulate} --disasters"),
        Simulation("sim-admin", 0.3, f"{simulate} --admin"),
        Simulation("sim-kubernetes", 0.3, f"{simulate} --kubernetes"),
        Nextest(
            "rust-s3", 2, "ops/dev/with-s3 ops/dev/rust --run-ignored all", no_minio, tests=take("*.rs", mark="ignore")
        ),
        Nextest("rust-servers", 5, "ops/dev/rust", tests=take("tests/*.rs", "ops/ctl/tests/*.rs")),
        Nextest("rust", 3, "ops/dev/rust", tests=take("*.rs")),
        # Its checks of the totals allow for one sequence in 20 that ends vLLM alone.
        engine("vllm-alone", 4, "KVKEEP_ROUNDS=20", take("tests/engines/vllm/test_vllm_alone.py")),
        engine("vllm-kills", 3, "KVKEEP_TEST_CRASHES=6", take("tests/engines/vllm/test_vllm_crash.py")),
        engine("transformers", 3, "", transformers),
        engine("engines", 5, "", take("tests/engines/*")),
        LlamaAlone("llama-alone", 2, "ops/dev/run", tests=llama_alone),
        LlamaAlone("llama-alone-newest", 2, "KVKEEP_TEST_LLAMA=newest ops/dev/run", tests=llama_alone),
        Pytest("llama", 3, "ops/dev/run", tests=take("*", mark="llama")),
        Pytest("network", 3, "ops/dev/run", no_root or no_minio, tests=take("tests/network/*")),
        Pytest("procedures", 2, "ops/dev/run", tests=take("tests/procedures/*")),
        Group("procedures-s3", 1, operator, no_minio),
        Pytest("stock", 2, "KVKEEP_ROUNDS=25 ops/dev/run", tests=take("tests/stock/*")),
        Pytest("linearizability", 1, "ops/dev/run", tests=take("tests/linearizability/*")),
        Pytest(
            "lifecycle", 1, "KVKEEP_ROUNDS=22 ops/dev/run", no_root, is_engine=True, tests=take("tests/lifecycle/*")
        ),
        Group("lifecycle-vllm", 1, vllm_pod, no_root, costs=no_engines, is_engine=True),
        Pytest("python", 1, "ops/dev/run", tests=take("*")),
        # libFuzzer chooses its own seed. It keeps a failing input, which the next run tries first.
        Group("fuzz", 5, "ops/dev/fuzz 20", no_fuzzer),
        Group("soak-cluster", 12, f"KVKEEP_PROGRAMS=$(realpath {shlex.quote(programs)}) ops/dev/soak-cluster 8"),
        Group("rdma", 8, "tests/rdma/run", costs="installs qemu and a kernel"),
        Group(
            "aarch64",
            20,
            "PROPTEST_RNG_SEED=$KVKEEP_SEED ops/deps/for-arch aarch64 tests/aarch64/run",
            costs="compiles the server for aarch64",
        ),
    ]
