"""A `kvkeepd` (Server) and a vLLM (Engine) that the engine tests can kill, stop and start again."""

from __future__ import annotations

import json
import os
import random
import select
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

from testbed import Kvkeepd, eventually, free_port

HERE = Path(__file__).resolve().parent
ENVIRONMENT = Path(sys.prefix).parent
MODELS = ENVIRONMENT / "models"
KVKEEPD = os.environ.get("KVKEEP_KVKEEPD") or shutil.which("kvkeepd")
ON_DEVICE = "KVKEEP_TEST_CUDA" in os.environ
"""The KV cache counts as memory of a GPU, see fake_gpu.py."""
BLOCK = 32
"""Tokens of a block."""
VOCABULARY = 8192


def prompt(seed: int, tokens: int) -> list[int]:
    """Returns the same tokens for the same seed. A shorter prompt is a prefix of a longer one."""
    rng = random.Random(seed)
    return [rng.randrange(16, VOCABULARY - 16) for _ in range(tokens)]


def wait_until(true, seconds: float, what: str, every: float = 0.05):
    """Waits until `true()` is true. The error names `what`."""
    return eventually(true, seconds, what, every)


class Server(Kvkeepd):
    """A `kvkeepd` with its data in a folder. It listens on a Unix socket, or on two ports of 127.0.0.1."""

    def __init__(
        self,
        folder: Path,
        *,
        dram: str = "2GiB",
        nvme: str = "8GiB",
        preload: str | None = None,
        ports: list[int] | None = None,
        **environment: str,
    ):
        """`ports`: for gRPC and for the block protocol."""
        settings = {"KVKEEP_NVME_BYTES": nvme} if nvme != "off" else {"KVKEEP_NO_NVME": "true"}
        if ports:
            grpc, block = (f"127.0.0.1:{port}" for port in ports)
            settings |= {"KVKEEP_LISTEN": grpc, "KVKEEP_BLOCK_LISTEN": block, "KVKEEP_UNIX_SOCKET": "off"}
        else:
            settings["KVKEEP_LISTEN"] = "off"
        settings |= environment | ({"LD_PRELOAD": preload} if preload else {})
        super().__init__("--dram-bytes", dram, data=Path(folder), environment=settings)
        self.folder, self.arena = self.data, self.memory
        self.endpoint = grpc if ports else self.endpoint
        self._metrics_at: str | None = None

    def start(self) -> Server:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._metrics_at = f"127.0.0.1:{free_port()}"
        return super().start("--metrics-listen", self._metrics_at)

    lose_power = Kvkeepd.lose_memory

    def close(self) -> None:
        try:
            self.stop()
        finally:
            super().close()

    def status(self) -> dict:
        return self.ctl("status")

    def metrics(self) -> dict[str, float]:
        """Returns the values of all series by `name{labels}`."""
        with urllib.request.urlopen(f"http://{self._metrics_at}/metrics", timeout=10) as answer:
            text = answer.read().decode()
        out = {}
        for line in text.splitlines():
            if line and not line.startswith("#"):
                name, value = line.rsplit(" ", 1)
                out[name] = float(value)
        return out

    def total(self, name: str) -> float:
        """Returns the sum over all labels of a metric."""
        return sum(v for k, v in self.metrics().items() if k == name or k.startswith(name + "{"))

    def descriptors(self) -> int:
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))

    def disk_bytes_written(self) -> int:
        return disk_bytes_written(self.process.pid)

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.process.pid)

    def wait_quiet(self, seconds: float = 30) -> None:
        """Waits until there are no more puts, and no blocks wait for NVMe."""
        seen: list[list[float]] = []

        def quiet() -> bool:
            status = self.status()
            counters = status["counters"]
            puts = [counters[f"kvkeep_put_{what}_total"] for what in ("parts", "present_parts", "refused_parts")]
            seen.append([*puts, counters["kvkeep_dirty_bytes"], status["reservations"]])
            return len(seen) > 3 and seen[-1] == seen[-2] == seen[-3] and seen[-1][3:] == [0, 0]

        try:
            wait_until(quiet, seconds, "the server is quiet", every=0.1)
        except AssertionError as e:
            raise AssertionError(f"{e}; parts put, present, refused, dirty bytes, reservations: {seen[-1]}") from None


class Engine:
    """A vLLM in its own process."""

    def __init__(
        self,
        model: str | Path,
        connector: dict | None = None,
        *,
        log: Path,
        kv_gib: float = 1,
        environment=None,
        **settings,
    ):
        self.model = MODELS / model if isinstance(model, str) else Path(model)
        self.log = Path(log)
        self.settings = {
            "model": str(self.model),
            # The logits of bfloat16 are so coarse that two tokens often tie. Then the processor and the other prompts of the batch decide.
            "dtype": "float32",
            "enforce_eager": True,
            "max_model_len": 12288,
            "max_num_batched_tokens": 8192,
            "max_num_seqs": 8,
            "block_size": BLOCK,
            "enable_prefix_caching": True,
            "disable_log_stats": False,
            "seed": 0,
        } | settings
        if connector:
            self.settings["kv_transfer_config"] = connector
        self.environment = {
            "VLLM_CPU_KVCACHE_SPACE": str(kv_gib),
            "HF_HUB_OFFLINE": "1",
            "TRANSFORMERS_OFFLINE": "1",
            "VLLM_NO_USAGE_STATS": "1",
            "DO_NOT_TRACK": "1",
            "PYTHONHASHSEED": "0",
            # All processors. By default, vLLM uses another number of threads with a connector than without. This changes the order of additions, so the last
            # bits, and the speed.
            "VLLM_CPU_OMP_THREADS_BIND": ",".join(str(cpu) for cpu in sorted(os.sched_getaffinity(0))),
        } | (environment or {})
        self._pids: list[int] = []

    def start(self, wait: bool = True) -> Engine:
        theirs, ours = os.pipe()
        os.set_inheritable(ours, True)
        environment = {k: v for k, v in os.environ.items() if not k.startswith("KVKEEP_ENDPOINT")} | self.environment
        environment["PYTHONPATH"] = os.pathsep.join([str(HERE), environment.get("PYTHONPATH", "")])
        environment["KVKEEP_TEST_ANSWERS"] = str(ours)
        self.process = subprocess.Popen(
            [sys.executable, str(HERE / "engine_process.py"), json.dumps(self.settings)],
            stdin=subprocess.PIPE,
            stdout=open(self.log, "ab"),
            stderr=subprocess.STDOUT,
            pass_fds=[ours],
            env=environment,
            start_new_session=True,
        )
        os.close(ours)
        self._answers = os.fdopen(theirs)
        if wait:
            self.wait_ready()
        return self

    def wait_ready(self) -> None:
        self.start_seconds = self._answer(600)["start_seconds"]
        self._pids = self._do("processes")["pids"]

    def generate(self, prompts, max_tokens: int | list[int] = 1, **more) -> dict:
        """Computes all prompts at once (a list of lists of token ids), or one prompt."""
        single = isinstance(prompts[0], int)
        answer = self._do("generate", prompts=[prompts] if single else prompts, max_tokens=max_tokens, **more)
        return answer["outputs"][0] | {"seconds": answer["seconds"]} if single else answer

    def replay(self, requests: list[dict], at_once: int) -> dict:
        """Runs requests (`prompt`, `max_tokens`, `session`, `trace_headers`) in their order, `at_once` at the same time."""
        return self._do("replay", seconds=1800, requests=requests, at_once=at_once)

    def warm_up(self) -> None:
        """Waits until the engine restores blocks. It starts without waiting for the server."""

        def is_found() -> bool:
            self.reset()
            return self.generate(prompt(900, 2 * BLOCK), 1)["cached"] > 0

        wait_until(is_found, 60, "the engine restores", every=0.2)

    def reset(self, connector: bool = False) -> None:
        assert self._do("reset", connector=connector)["done"]

    def metrics(self) -> dict:
        # The front end receives the counters with the next answer. This prompt is too short to be saved.
        self.generate(list(range(16, 24)), 1)
        return self._do("metrics")

    def kvkeep(self, name: str) -> float:
        """Returns one of the connector's counters."""
        value = self.metrics().get(f"vllm:kvkeep_{name}", 0)
        return value["count"] if isinstance(value, dict) else value

    def kill(self) -> None:
        """Sends SIGKILL to all processes of the engine at once, as an out-of-memory killer does."""
        left = {path for pid in self._pids for path in shared_memory(pid)}
        for pid in self._pids or [self.process.pid]:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        self.process.wait()
        wait_until(
            lambda: not any(os.path.exists(f"/proc/{pid}") and not is_zombie(pid) for pid in self._pids),
            30,
            "it is dead",
        )
        # vLLM's shared memory of a quarter of a gigabyte, which no process removes after a SIGKILL.
        for path in left:
            path.unlink(missing_ok=True)

    def close(self) -> None:
        if self.process.poll() is None:
            self.kill()

    def disk_bytes_written(self) -> int:
        return sum(disk_bytes_written(pid) for pid in self._pids)

    def cpu_seconds(self) -> float:
        return sum(cpu_seconds(pid) for pid in self._pids)

    def _do(self, what: str, seconds: float = 600, **arguments) -> dict:
        self.process.stdin.write(json.dumps({"do": what} | arguments).encode() + b"\n")
        self.process.stdin.flush()
        return self._answer(seconds)

    def _answer(self, seconds: float) -> dict:
        until = time.monotonic() + seconds
        while not select.select([self._answers], [], [], 0.5)[0]:
            if self.process.poll() is not None or time.monotonic() > until:
                raise AssertionError(f"the engine does not answer; its log is {self.log}")
        line = self._answers.readline()
        assert line, f"the engine is gone; its log is {self.log}"
        answer = json.loads(line)
        assert "error" not in answer, f"{answer['error']}; the engine's log is {self.log}"
        return answer


def disk_bytes_written(pid: int) -> int:
    """Returns the bytes that a process has written to disks (not tmpfs), without those that were deleted before."""
    said = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(said["write_bytes"]) - int(said["cancelled_write_bytes"])


def cpu_seconds(pid: int) -> float:
    """Returns the processor time of a process in user and system mode."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def shared_memory(pid: int) -> set[Path]:
    """Returns the files directly in /dev/shm that a process has mapped."""
    try:
        maps = Path(f"/proc/{pid}/maps").read_text().splitlines()
    except OSError:
        return set()
    paths = (Path(line.split(maxsplit=5)[-1]) for line in maps if "/dev/shm/" in line)
    return {path for path in paths if path.parent == Path("/dev/shm")}


def is_zombie(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z"
    except OSError:
        return True


def connector(endpoint: str, **options) -> dict:
    """Returns vLLM's configuration of the connector. The connector sets `kv_load_failure_policy` itself."""
    return {
        "kv_connector": "KVKeepConnector",
        "kv_connector_module_path": "on_device" if ON_DEVICE else "kvkeep.connectors.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"endpoint": endpoint} | options,
    }
