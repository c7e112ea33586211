"""Writes the baseline of a release: `record.py VERSION CHECKOUT [CHECK ...]`."""

import sys
from pathlib import Path

import command_lines
import old_clients
import outputs
import protocol
import python_api
import rust_sdk
import settings
from build import RELEASES, Build

# `old_clients` records with the messages that `protocol` has written.
CHECKS = {
    check.__name__: check for check in (protocol, rust_sdk, python_api, command_lines, settings, outputs, old_clients)
}

if __name__ == "__main__":
    if len(sys.argv) < 3 or not CHECKS.keys() >= set(sys.argv[3:]):
        sys.exit(
            f"usage: ops/dev/run --script tests/compatibility/checks/record.py VERSION CHECKOUT [{' | '.join(CHECKS)} ...]"
        )
    build = Build(Path(sys.argv[2]).resolve())
    release = RELEASES / sys.argv[1]
    release.mkdir(parents=True, exist_ok=True)
    for name in sys.argv[3:] or CHECKS:
        CHECKS[name].record(build, release)
        if found := CHECKS[name].breaks(build, release):
            sys.exit(f"the release fails its own baseline of {name}:\n" + "\n".join(found))
        print(f"kvkeep: recorded {name} in {release}")
