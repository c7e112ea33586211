"""Turns what a release has stored into a small tar file."""

import subprocess
from pathlib import Path

KEPT = ["expected.json", "data", "drives", "dram", "session", "archive", "backup", "master-key", "database"]


def pack(folder: Path, file: Path) -> None:
    # These files contain paths.
    for path in [*folder.glob("data/**/LOG*"), folder / "data/dram", folder / "data/archive-folder"]:
        path.unlink(missing_ok=True)
    # tar looks for zeros only in files that have holes.
    for path in [*folder.glob("**/*segments/*"), *folder.glob("dram/*.slots")]:
        subprocess.run(["fallocate", "--dig-holes", path], check=True)
    tar = ["tar", "--sparse", "--hole-detection=raw", "--owner=0", "--group=0", "--numeric-owner", "-I", "gzip -9n"]
    members = [member for member in KEPT if (folder / member).exists()]
    subprocess.run([*tar, "-cf", file, *members], cwd=folder, check=True)
