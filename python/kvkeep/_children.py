"""Supervises the programs that a command starts, so that they run and end together."""

import ctypes
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Self

from . import _watcher
from ._serve import ServeError

_POLL_SECONDS = 0.05
_UNREADY_SECONDS = 5
"""The time to end for a program that is still starting, and so has no requests to finish."""
_PR_SET_PDEATHSIG = 1


class Children:
    """Stops the programs at the end of a `with` block, in the order of their start. A second Ctrl-C kills them."""

    def __init__(self, stop_seconds: float = 60) -> None:
        """`stop_seconds`: the time that all programs together get to end, after which they are killed."""
        self._stop_seconds = stop_seconds
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._unready: set[str] = set()
        self._signals = 0
        self._mark = _watcher.new_mark()
        self.meanwhile: Callable[[], None] = lambda: None
        """Is called again and again during every `run_until`."""

    def __enter__(self) -> Self:
        self._watcher = _watcher.start(self._mark)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # nohup ignores SIGHUP.
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._count)
        return self

    def _count(self, number: int, _: object) -> None:
        # A closed terminal sends SIGHUP twice, and both a pod's hook and the kubelet can send SIGTERM.
        self._signals = self._signals + 1 if number == signal.SIGINT else max(self._signals, 1)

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
                env={**environment, **_watcher.variables(self._mark)},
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

    def wait_for_start(self, name: str, is_ready: Callable[[], object]) -> None:
        """As `run_until`."""
        self._unready.add(name)
        self.run_until(is_ready)
        self._unready.remove(name)

    def wait_for_end(self, has_ended: Callable[[], object], seconds: float) -> None:
        limit = time.monotonic() + seconds
        while not has_ended() and self._signals <= 1 and time.monotonic() < limit:
            time.sleep(_POLL_SECONDS)

    def _stop(self, process: subprocess.Popen[bytes], seconds: float) -> None:
        process.terminate()
        self.wait_for_end(lambda: process.poll() is not None, seconds)
        process.kill()
        process.wait()

    def __exit__(self, *_: object) -> None:
        limit = time.monotonic() + self._stop_seconds
        for name, process in self._running.items():
            self._stop(process, _UNREADY_SECONDS if name in self._unready else limit - time.monotonic())
        _watcher.finish(self._mark, self._watcher.pid)
