"""The launcher of kvkeepd."""

import json
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .build import program
from .process import Process, clean_environment

CTL_SECONDS = 120


def sizes(dram: str, nvme: str | None) -> list[str]:
    """Returns the flags for tiers of these sizes, which also work on a nearly full disk."""
    return ["--dram-bytes", dram, *(["--nvme-bytes", nvme] if nvme else ["--no-nvme"]), "--keep-free-bytes", "0"]


class Kvkeepd(Process):
    def __init__(
        self,
        *flags: object,
        data: Path | None = None,
        memory: Path | None = None,
        programs: Path | None = None,
        wrapper: Sequence[str] = (),
        **options: Any,
    ) -> None:
        """The folders `data` and `memory` are temporary by default. `programs` is the folder of another build, and `wrapper` a
        command that executes the server, such as `nsenter`."""
        log_file = data and data.with_suffix(".log")
        super().__init__(*flags, ready=r"kvkeepd ready listen=(\S+).*\n", log_file=log_file, **options)
        self.folder = self.log_file.parent
        self.data = data or self.folder / "data"
        self.memory = memory or self.temporary_folder(in_memory=True)
        self.programs = programs
        self._wrapper = wrapper
        self.endpoint = f"unix:{self.data}/kvkeepd.sock"

    def _program(self, name: str) -> Path:
        return self.programs / name if self.programs else program(name)

    def command(self) -> list[object]:
        return [*self._wrapper, self._program("kvkeepd"), "--data-dir", self.data, "--dram-dir", self.memory]

    @property
    def address(self) -> str:
        """Where the running server listens for gRPC."""
        return self.is_ready()[1]

    def lose_memory(self) -> None:
        """Kills the server and deletes its DRAM tier, as a restart of its host does."""
        self.kill()
        shutil.rmtree(self.memory)
        self.memory.mkdir(mode=0o700)

    def run_ctl(self, *words: object, seconds: float = CTL_SECONDS) -> subprocess.CompletedProcess[str]:
        command = [self._program("kvkeepctl"), "--endpoint", self.endpoint, "--json", *map(str, words)]
        return subprocess.run(
            command, input="", capture_output=True, text=True, env=clean_environment(), timeout=seconds, check=False
        )

    def ctl(self, *words: object, check: bool = True) -> Any:
        """Returns the JSON that kvkeepctl prints."""
        done = self.run_ctl(*words)
        assert not check or done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout or "null")
