"""A program that a test can start, pause, kill and start again."""

import os
import random
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from .waiting import eventually

START_SECONDS = 120
STOP_SECONDS = 90
SHOWN_LOG_CHARACTERS = 4000


class StartError(RuntimeError):
    """The program has exited before it was ready."""


def clean_environment() -> dict[str, str]:
    """The caller's own settings and credentials must not reach a program under test."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("KVKEEP_", "AWS_", "PG"))}


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def own_host() -> str:
    """Returns a loopback address that nothing else uses, so that its ports stay free while a program is down."""
    return ".".join(["127", *(str(random.SystemRandom().randint(2, 254)) for _ in range(3))])


class Process:
    """Runs `command()` followed by `flags`. As a context manager, it ends together with its temporary folders."""

    def __init__(
        self,
        *flags: object,
        ready: str = "",
        log_file: Path | None = None,
        environment: Mapping[str, object] | None = None,
        cwd: Path | None = None,
    ) -> None:
        """`ready` is the pattern that the standard output matches once the program has started."""
        self.flags = list(flags)
        self.environment = dict(environment or {})
        self.process: subprocess.Popen[bytes] | None = None
        self._ready = ready
        self._cwd = cwd
        self._log_start = 0
        self._temporary: list[Path] = []
        self.log_file = log_file or self.temporary_folder() / "log"
        self._output_file = self.log_file.with_suffix(".out")

    def temporary_folder(self, in_memory: bool = False) -> Path:
        parent = "/dev/shm" if in_memory and os.access("/dev/shm", os.W_OK) else None
        self._temporary.append(Path(tempfile.mkdtemp(prefix="kvk-", dir=parent)))
        return self._temporary[-1]

    def command(self) -> list[object]:
        return []

    def is_ready(self) -> object:
        return re.search(self._ready, self.output())

    def start(self, *flags: object, wait: bool = True) -> Self:
        """`flags` apply to this start only."""
        words = [str(word) for word in (*self.command(), *self.flags, *flags)]
        environment = clean_environment() | {name: str(value) for name, value in self.environment.items()}
        with self.log_file.open("ab") as log, self._output_file.open("wb") as output:
            self._log_start = log.tell()
            self.process = subprocess.Popen(words, stdout=output, stderr=log, env=environment, cwd=self._cwd)
        if wait:
            self.wait()
        return self

    def start_or_close(self) -> Self:
        """For the first start, when nobody else would clean up after a failure."""
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def wait(self) -> None:
        """Waits until the program is ready."""
        name = " ".join(self.process.args)

        def has_started() -> object:
            code = self.process.poll()
            if not (is_ready := self.is_ready()) and code is not None:
                raise StartError(f"`{name}` has ended with {code}:\n{self.log()[-SHOWN_LOG_CHARACTERS:]}")
            return is_ready

        eventually(has_started, START_SECONDS, f"`{name}` is ready", every=0.01)

    def output(self) -> str:
        """Returns the standard output since the last start."""
        return self._output_file.read_text(errors="replace")

    def log(self) -> str:
        """Returns both outputs since the last start."""
        return self.output() + self.log_file.read_bytes()[self._log_start :].decode(errors="replace")

    def cpu_seconds(self) -> float:
        """Returns the processor time that the running program has used."""
        if not self.process or self.process.returncode is not None:
            return 0
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def pause(self) -> None:
        """Returns when all threads have stopped."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def stop(self) -> int | None:
        """Asks the program to end, and returns its exit code."""
        if not self.process:
            return None
        self.resume()
        self.process.terminate()
        return self.process.wait(STOP_SECONDS)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def restart(self) -> None:
        self.kill()
        self.start()

    def close(self) -> None:
        self.kill()
        for folder in self._temporary:
            shutil.rmtree(folder, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        if failure and self.process:
            print(self.log()[-SHOWN_LOG_CHARACTERS:])
        self.close()
