"""The steps, of which the most telling come first. As a program, this module runs one of them."""

import importlib
import importlib.util
import logging
import sys
from typing import NamedTuple

from .job import Skipped, job, trial


class Step(NamedTuple):
    name: str
    module: str
    """Its function of the same name is the step."""
    seconds: int
    """Several times what it should take. After that, it counts as hung."""
    about: str
    needs: tuple[str, ...] = ("torch",)


STEPS = (
    Step("machine", "host", 90, "describes the GPUs, processors and installation", ()),
    Step("selftest", "host", 180, "tries each call of the CUDA driver on every GPU", ()),
    Step("locking", "page_locking", 300, "page-locks and unlocks an arena beside a running model"),
    Step("tokens", "engines", 840, "compares vLLM's tokens with a full cache, and on all GPUs", ("torch", "vllm")),
    Step("ranks", "all_gpus", 240, "saves and loads on all GPUs at once"),
    Step("numa", "all_gpus", 300, "does the same with the arena on one NUMA node"),
    Step("network", "cards", 420, "reads from a second host, over RDMA and TCP", ()),
    Step("blocks", "transfers", 300, "compares transfers with the speed of the link and the disk"),
    Step("layouts", "transfers", 120, "moves scattered blocks with strided copies and the kernel"),
    Step("tier", "transfers", 120, "loads from the tier in GPU memory"),
    Step("calls", "transfers", 120, "times overlapping chunks, fences, and a suspended server"),
    Step("killed", "transfers", 120, "kills the server during a load"),
    Step("ttft", "inference", 240, "times the first token of a restored prompt"),
    Step("decode", "inference", 180, "times decoding beside saves and loads"),
    Step("deployments", "engines", 1800, "restarts vLLM with other models and settings", ("torch", "vllm")),
)


def _main() -> None:
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    step = next(step for step in STEPS if step.name == job().step)
    with trial(step.name):
        if missing := [name for name in step.needs if importlib.util.find_spec(name) is None]:
            raise Skipped(f"it needs {' and '.join(missing)} in the environment of {sys.executable}")
        getattr(importlib.import_module(f"{__package__}.{step.module}"), step.name)()


if __name__ == "__main__":
    _main()
