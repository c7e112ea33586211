"""Makes bench/pace importable, and gives it the source of the newest vLLM."""

import sys

from kvkeep.connectors import versions
from sources import KEPT, source_of
from testbed import ROOT

sys.path.append(str(ROOT / "bench"))


def cases(jobs=1, modules=()):
    from pace.cases import Cases

    return Cases(source_of("vllm", versions.TESTED["vllm"][-1]), KEPT / "bytecode", jobs, modules)
