"""Supervises the programs that a command starts, so that they run and end together."""

import contextlib
import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Self

from ._serve import ServeError

_POLL_SECONDS = 0.05
_STOP_SECONDS = 60
"""The gateway needs up to 20 s for its requests, and 10 s for its saves."""
_PR_SET_PDEATHSIG = 1


class Children:
    """Stops the programs at the end of a `with` block, in the order of their start. A second signal kills them."""

    def __init__(self) -> None:
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._signals = 0
        self.meanwhile: Callable[[], None] = lambda: None
        """Is called again and again during every `run_until`."""

    def __enter__(self) -> Self:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # nohup ignores SIGHUP.
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._count)
        return self

    def _count(self, number: int, _: object) -> None:
        # A closed terminal sends SIGHUP twice.
        self._signals = max(self._signals, 1) if number == signal.SIGHUP else self._signals + 1

    def start(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        if_orphaned: signal.Signals,
        stdout: int | None = None,
        stderr: int | None = None,
    ) -> subprocess.Popen[bytes]:
        """The program gets a session of its own, because Ctrl-C would otherwise stop all programs at once."""
        prctl = ctypes.CDLL(None).prctl
        try:
            self._running[name] = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
                preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, int(if_orphaned)),  # noqa: PLW1509 (it takes no lock)
            )
        except OSError as e:
            raise ServeError(f"cannot start {name}: {e}") from None
        return self._running[name]

    def run_until(self, is_done: Callable[[], object] = lambda: False) -> None:
        """Raises KeyboardInterrupt after a signal, and ServeError when a program ends."""
        while not self._signals:
            for name, process in self._running.items():
                if (code := process.poll()) is not None:
                    how = f"with the exit code {code}" if code >= 0 else f"by the signal {-code}"
                    raise ServeError(f"{name} has ended {how}, so everything was stopped. Its messages are above")
            self.meanwhile()
            if is_done():
                return
            time.sleep(_POLL_SECONDS)
        raise KeyboardInterrupt

    def wait_for_end(self, has_ended: Callable[[], object], seconds: float = _STOP_SECONDS) -> None:
        limit = time.monotonic() + seconds
        while not has_ended() and self._signals <= 1 and time.monotonic() < limit:
            time.sleep(_POLL_SECONDS)

    def _stop(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()
        self.wait_for_end(lambda: process.poll() is not None)
        # An engine's workers can outlive it, and would keep the GPU's memory.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def __exit__(self, *_: object) -> None:
        for process in self._running.values():
            self._stop(process)
