"""Starts KVKeep's programs for the steps."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

from .. import _native, _programs
from .job import GIB, MIB, TEST_DRIVER, CheckError, Skipped, job, log_file, scaled, wait_until

ARENA_BYTES = scaled(12 * GIB, 256 * MIB)
_SPARE_BYTES = scaled(4 * GIB, 256 * MIB)
"""For the engines' own shared memory, and the free space that a server leaves on a disk."""


def program(name: str) -> str:
    if (path := _programs.find(name)) is None:
        raise CheckError(f"{name} was not found: install the package kvkeep again")
    return path


def start_agent(*words: str, log: Path) -> subprocess.Popen[str]:
    driver = {"LD_PRELOAD": TEST_DRIVER} if TEST_DRIVER else {}
    with log.open("a") as errors:
        command = [program("kvkeep-agent"), *words]
        return subprocess.Popen(command, env=os.environ | driver, stdout=subprocess.PIPE, stderr=errors, text=True)


def agents_answer(agent: subprocess.Popen[str], log: Path) -> Any:
    """Returns the JSON that it prints."""
    try:
        return json.loads(agent.communicate()[0])
    except ValueError:
        raise CheckError(f"kvkeep-agent has ended with {agent.returncode}, after: {last_line(log)}") from None


def last_line(log: Path) -> str:
    return log.read_text(errors="replace").strip().rpartition("\n")[2]


def probe() -> Any:
    """Returns what `kvkeep agent probe` finds, with at least one GPU."""
    log = log_file("probe.log")
    found = agents_answer(start_agent("--json", "probe", log=log), log)
    if not found["gpus"]:
        raise CheckError(found["problem"] or "the CUDA driver has found no GPU")
    return found


@contextlib.contextmanager
def gpu_tier(endpoint: str, size: int) -> Iterator[None]:
    log = log_file("agent.log")
    with start_agent("serve", f"--gpu-bytes={size}", "--gpu=0", f"--endpoint={endpoint}", log=log) as agent:
        try:
            if not any("is ready" in line for line in agent.stdout or ()):
                raise CheckError(f"the agent does not start: {last_line(log)}")
            yield
        finally:
            agent.terminate()


def _require_space(folder: str, size: int, advice: str) -> None:
    free = shutil.disk_usage(folder).free
    if free < size + _SPARE_BYTES:
        needed = (size + _SPARE_BYTES) / GIB
        raise Skipped(f"it needs {needed:.0f} GiB in {Path(folder).parent}, which has {free / GIB:.1f}: {advice}")


class Server:
    """A `kvkeepd` that listens only on its Unix socket, and whose whole arena is allocated before anybody uses it."""

    def __init__(self, *, has_disk: bool = False, cpus: set[int] | None = None) -> None:
        """`cpus`: those that it runs on, which puts the arena on their NUMA node."""
        _require_space(job().memory, ARENA_BYTES, "enlarge it, in Docker with --shm-size")
        if has_disk:
            _require_space(job().disk, ARENA_BYTES, "name another folder with --data-dir")
        self._data = Path(job().disk, "data")
        self._arena = Path(job().memory, "dram")
        self._disk_flags = [f"--nvme-bytes={ARENA_BYTES}", "--keep-free-bytes=0"] if has_disk else ["--no-nvme"]
        self._cpus = cpus
        # The path of the disk's folder can be too long for a socket.
        self._socket = Path(job().memory, "kvkeepd.sock")
        self.endpoint = f"unix:{self._socket}"

    def __enter__(self) -> Self:
        try:
            self.start()
        except CheckError:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if hasattr(self, "_process"):
            self.lose_memory()
        shutil.rmtree(self._data, ignore_errors=True)

    def start(self) -> None:
        self._arena.mkdir(mode=0o700, exist_ok=True)
        folders = [f"--data-dir={self._data}", f"--dram-dir={self._arena}", f"--unix-socket={self._socket}"]
        sizes = [f"--dram-bytes={ARENA_BYTES}", f"--dram-ready-bytes={ARENA_BYTES}", *self._disk_flags]
        command = [program("kvkeepd"), "--listen=off", *folders, *sizes]
        own_cpus = os.sched_getaffinity(0)
        # A child inherits the processors of the thread that starts it.
        os.sched_setaffinity(0, self._cpus or own_cpus)
        try:
            with log_file("server.log").open("a") as log:
                self._process = subprocess.Popen(command, stdout=log, stderr=log)
        finally:
            os.sched_setaffinity(0, own_cpus)
        wait_until(self._is_ready, "the server has allocated its arena")

    def _is_ready(self) -> bool:
        if self._process.poll() is not None:
            raise CheckError(f"the server does not start: {last_line(log_file('server.log'))}")
        try:
            _native.Client(self.endpoint).namespaces(timeout=1)
            sizes = self._file_sizes()
        except (_native.Error, FileNotFoundError):
            return False
        # The server makes no file for a rest below a quarter of the others.
        return ARENA_BYTES - sum(sizes) <= max(sizes, default=0) // 4

    def _file_sizes(self) -> list[int]:
        return [size for file in self._arena.rglob("*") if (size := file.stat().st_blocks * 512) >= MIB]

    def arena_bytes(self) -> int:
        return sum(self._file_sizes())

    def arena_by_node(self) -> dict[int, int]:
        """Returns the number of the arena's pages on each NUMA node."""
        pages: dict[int, int] = {}
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{self._process.pid}/numa_maps").read_text().splitlines():
                for name, _, count in (word.partition("=") for word in line.split() if str(self._arena) in line):
                    if name[0] == "N" and name[1:].isdigit():
                        pages[int(name[1:])] = pages.get(int(name[1:]), 0) + int(count)
        return pages

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def log_status(self) -> None:
        subprocess.run([program("kvkeepctl"), f"--endpoint={self.endpoint}", "status"], check=False)

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        self._process.send_signal(signal.SIGSTOP)
        os.waitpid(self._process.pid, os.WUNTRACED)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def lose_memory(self) -> None:
        """Kills it and removes its arena, as the replacement of a pod does."""
        self.kill()
        shutil.rmtree(self._arena, ignore_errors=True)
