"""Runs `kvkeep check` on the simulated GPU, and reads its archive."""

import json
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

from .build import program
from .process import clean_environment


class Check:
    def __init__(self, folder: Path, *words: object, **variables: str) -> None:
        """Starts the command. Its data and its archive are in a new subfolder of `folder`."""
        self.folder = folder / f"check-{len(list(folder.glob('check-*')))}"
        self.folder.mkdir()
        server = program("kvkeepd")
        ours = {"KVKEEP_KVKEEPD": str(server), "KVKEEP_TEST_CUDA": str(server.with_name("libfake_cuda.so"))}
        command = [sys.executable, "-m", "kvkeep", "check", f"--data-dir={self.folder}", *map(str, words)]
        self.process = subprocess.Popen(
            command,
            cwd=self.folder,
            env=clean_environment() | ours | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def finish(self, code: int) -> "Check":
        self.printed = self.process.communicate()[0]
        self.files: dict[str, str] = {}
        for path in self.folder.glob("*.tar.gz"):
            with tarfile.open(path) as archive:
                contents = {entry.name: archive.extractfile(entry) for entry in archive if entry.isfile()}
                self.files = {name.partition("/")[2]: file.read().decode() for name, file in contents.items()}
        assert self.process.returncode == code, f"{self.printed}\nits archive is in {self.folder}"
        return self

    def steps(self) -> dict[str, Any]:
        return {step["step"]: step for step in json.loads(self.files["results.json"])["steps"]}

    def trials(self, result: str) -> dict[str, str | None]:
        """Returns the reasons of those with this result, by their names."""
        trials = (trial for step in self.steps().values() for trial in step["trials"])
        return {trial["trial"]: trial["reason"] for trial in trials if trial["result"] == result}

    def rows(self, table: str) -> list[dict[str, Any]]:
        return [row for step in self.steps().values() for row in step["tables"].get(table, [])]
