"""Protobuf messages and gRPC routes. The baseline is the release's .proto files without their comments."""

import json
import re
from pathlib import Path

from build import TOOLS, Build, read_baseline, run, write_baseline

ADVICE = "Restore the name, the number and the type. Something new needs a new name and a new number."
# The strictest rules, because programs use the names in the generated code, and not only the numbers on the wire.
RULES = ["FILE"]
FILES = "proto/kvkeep/v1/*.proto"


def record(build: Build, release: Path) -> None:
    for file in build.source.glob(FILES):
        copy = release / file.relative_to(build.source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        lines = (re.sub(r"\s*//.*", "", line) for line in file.read_text().splitlines())
        write_baseline(copy, "", list(filter(None, lines)), "//")


def waived_rules(release: Path) -> list[str]:
    """Without `go_package`, Go programs had to name the package in protoc's options, which take precedence over it."""
    if any("option go_package" in file.read_text() for file in release.glob(FILES)):
        return []
    return ["FILE_SAME_GO_PACKAGE"]


def breaks(build: Build, release: Path) -> list[str]:
    for file in release.glob(FILES):
        read_baseline(file, "//")
    config = json.dumps({"version": "v2", "breaking": {"use": RULES, "except": waived_rules(release)}})
    flags = ["--against", release / "proto", "--config", config, "--error-format=json"]
    done = run(TOOLS / "buf", "breaking", build.source / "proto", *flags, codes=(0, 100))
    found = [json.loads(line)["message"] for line in done.stdout.splitlines()]
    if done.returncode and not found:
        raise RuntimeError(f"buf failed:\n{done.stderr}")
    return found
