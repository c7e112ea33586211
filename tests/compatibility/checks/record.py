"""Writes the baseline of a release for ../record-release: `record.py CHECKOUT PACKAGE FOLDER`."""

import sys
from pathlib import Path

import command_lines
import old_clients
import outputs
import protocol
import python_api
import rust_sdk
import settings
from build import Build

# `old_clients` records with the messages that `protocol` has written.
CHECKS = {
    check.__name__: check for check in (protocol, rust_sdk, python_api, command_lines, settings, outputs, old_clients)
}

if __name__ == "__main__":
    checkout, package, release = map(Path, sys.argv[1:])
    build = Build(checkout, package)
    for name, check in CHECKS.items():
        check.record(build, release)
        if found := check.breaks(build, release):
            sys.exit(f"the release fails its own baseline of {name}:\n" + "\n".join(found))
        print(f"kvkeep: wrote the baseline of {name}", flush=True)
