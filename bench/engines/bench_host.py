"""Runs the host of bench/pace with the source of the newest vLLM: `make bench-host ARGS=--help`."""

import sys

from pace_rig import cases
from public_traces import public_trace

if __name__ == "__main__":
    from pace.host_run import main

    sys.exit(main(cases, public_trace))
