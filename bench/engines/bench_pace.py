"""Runs bench/pace with the source of the newest vLLM: `make bench-pace ARGS=--help`."""

import sys

from pace_rig import cases

if __name__ == "__main__":
    from pace.cli import main

    sys.exit(main(cases))
