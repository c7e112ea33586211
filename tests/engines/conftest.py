"""Fixtures of the engine tests. An engine needs half a minute to start, so the tests of a module share one.

The tests check the interfaces of all supported releases, and run the following on a CPU. vLLM 0.36 uses its model
runner for GPUs, in Triton's interpreter, and the compiled CPU kernels of 0.32.

vLLM: Connector and tier. On 0.36: equal tokens after a restart and after a failed load. On 0.32, with the V1 runner
and blocks of 32 tokens: equal tokens after a restore, 20 kills of the engine without leaks, killed and suspended
servers, power cuts, corrupted disks, two ranks, asynchronous scheduling, sliding windows, two connectors, further
deployments, and vLLM's tests of its filesystem tier, for all releases without a model. Not tested: the tier's
copies to a GPU, which a substitute replaces.

SGLang: Factory, cache controller and host pools (`page_first`, `page_first_direct`, `layer_first`; MHA and MLA),
and the scheduler with a small model on one and two ranks. For 0.5.23, only interfaces and server arguments. Not
tested: its start command and HTTP server, context parallelism with a model, and the copies to the host pool and the
page hash, which substitutes replace.

LMCache: Factory, shared memory, storage manager with both controllers, the start command, and its server with vLLM
and a small model, also as two servers for two ranks. Of its own tests of L2 adapters and `bench l2`, 40 of 44 pass
(see support/suites/lmcache_l2.py).

transformers: LLaVA, Qwen2-VL, PEFT 0.22, and random Llama and Qwen3 models in bf16 and f32.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

import pytest

from harness import HERE, Engine, Server, prompt


@pytest.fixture(scope="session", autouse=True)
def working_directory():
    """`python -c` imports from its working directory, which must have no folder with the name of an engine."""
    with contextlib.chdir(HERE):
        yield


@pytest.fixture(scope="session")
def root():
    """A folder on disk (not tmpfs) for data and logs. It is kept if a test fails or KVKEEP_TEST_KEEP is set."""
    folder = Path(tempfile.mkdtemp(prefix="kvkeep-engines-", dir=os.environ.get("KVKEEP_TEST_DIR", "/var/tmp")))
    print(f"\nlogs and data: {folder}")
    yield folder
    if not _is_kept():
        shutil.rmtree(folder, ignore_errors=True)


_failed: list[str] = []


def _is_kept() -> bool:
    return bool(os.environ.get("KVKEEP_TEST_KEEP") or _failed)


def pytest_runtest_logreport(report):
    if report.failed:
        _failed.append(report.nodeid)


@pytest.fixture(scope="module")
def folder(root, request):
    path = root / request.module.__name__
    path.mkdir()
    yield path
    # All modules together would need 30 GiB.
    if not _is_kept():
        shutil.rmtree(path, ignore_errors=True)


@pytest.fixture(scope="module")
def server(folder):
    server = Server(folder / "kvkeep").start()
    yield server
    server.close()


PROMPTS = {seed: 1024 for seed in range(1, 9)} | {11: 333, 12: 2048, 13: 700, 14: 1010, 15: 1010, 16: 1010}
"""Seeds and lengths of the compared prompts."""
NEW_TOKENS = 12


class Plain:
    """The tokens that the models generate without a store."""

    def __init__(self, root: Path):
        self._root, self._said = root, {}

    def tokens(self, model: str, seed: int) -> list[int]:
        if model not in self._said:
            engine = Engine(model, log=self._root / f"plain-{model}.log").start()
            try:
                self._said[model] = {
                    seed: engine.generate(prompt(seed, n), NEW_TOKENS)["tokens"] for seed, n in PROMPTS.items()
                }
            finally:
                engine.close()
        return self._said[model][seed]


@pytest.fixture(scope="session")
def plain(root):
    return Plain(root)
