"""The source packages of the engines, with their tests. They are downloaded once and not installed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import pytest

KEPT = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "kvkeep/sources"
WITHOUT_SOURCE_PACKAGE = ("sglang",)
"""Engines that publish wheels only."""


def source_of(package: str, version: str) -> Path:
    """Returns a folder with the Python files of a release. Skips the test if there is no package registry."""
    kept = KEPT / f"{package}-{version}"
    if kept.exists():
        return kept
    KEPT.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=KEPT) as folder:
        unpacked = _unpack_wheel if package in WITHOUT_SOURCE_PACKAGE else _unpack_source
        found, said = unpacked(f"{package}=={version}", Path(folder))
        if found is None:
            # If the registry is reachable, pip lists the versions.
            assert "from versions: none" in said, f"{package} {version} was not downloaded: {said}"
            why = f"no package registry: {package} {version} was not tested"
            print(f"\nSKIPPED: {why}", file=sys.stderr)
            pytest.skip(why)
        for file in [path for path in found.rglob("*") if path.is_file() and path.suffix not in (".py", ".pyi")]:
            file.unlink()
        shutil.move(found, kept)
    return kept


def wheel_of(package: str, version: str) -> Path:
    """Returns a folder for PYTHONPATH with a whole wheel, without its dependencies."""
    kept = KEPT / f"{package}-{version}-wheel"
    if not kept.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=KEPT) as folder:
            found, said = _unpack_wheel(f"{package}=={version}", Path(folder))
            assert found is not None, f"{package} {version} was not downloaded: {said}"
            shutil.move(found, kept)
    return kept


def _unpack_wheel(release: str, folder: Path) -> tuple[Path | None, str]:
    said = _pip("--only-binary", release, folder)
    for wheel in folder.glob("*.whl"):
        zipfile.ZipFile(wheel).extractall(folder / "unpacked")
        return folder / "unpacked", said
    return None, said


def _unpack_source(release: str, folder: Path) -> tuple[Path | None, str]:
    # pip unpacks a source package, and then tries to build it. That is not needed, and fails.
    said = _pip("--no-binary", release, folder, "--no-build-isolation", "--no-clean")
    return next((path.parent for path in folder.glob("*/*/PKG-INFO")), None), said


def _pip(kind: str, release: str, folder: Path, *more: str) -> str:
    download = [
        sys.executable,
        "-m",
        "pip",
        "download",
        "--quiet",
        "--no-input",
        "--no-deps",
        kind,
        ":all:",
        *more,
        release,
    ]
    return subprocess.run(
        download, cwd=folder, env=os.environ | {"TMPDIR": str(folder)}, capture_output=True, text=True
    ).stderr
