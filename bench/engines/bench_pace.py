"""Runs bench/pace with the source of the newest vLLM: `make bench-pace ARGS=--help`."""

import sys

from kvkeep.connectors import versions
from sources import KEPT, source_of
from testbed import ROOT

sys.path.append(str(ROOT / "bench"))


def cases(jobs=1, modules=()):
    from pace.cases import Cases

    return Cases(source_of("vllm", versions.TESTED["vllm"][-1]), KEPT / "bytecode", jobs, modules)


if __name__ == "__main__":
    from pace.cli import main

    sys.exit(main(cases))
