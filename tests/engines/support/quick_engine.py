"""A vLLM that starts within seconds, because it is forked from a process that has imported vLLM already.

    with QuickEngine(log, connector(endpoint), model=...) as engine:
        engine.call(function, 1, 2)         # runs function(llm, 1, 2) in the engine's process

Scheduler and worker share that process, unless the settings name another executor. `harness.Engine` starts vLLM as users do.
"""

import contextlib
import functools
import multiprocessing
import os
import signal
import sys
import time
import traceback
from multiprocessing import forkserver
from pathlib import Path
from unittest import mock

import vllm_on_cpu
from harness import BLOCK, MODELS, shared_memory

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "DO_NOT_TRACK": "1",
    "PYTHONHASHSEED": "0",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "NUMBA_NUM_THREADS": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_ALLOW_INSECURE_SERIALIZATION": "1",
}
SETTINGS = {
    "model": str(MODELS / "small"),
    "dtype": "float32",
    "enforce_eager": True,
    "max_model_len": 2048,
    "max_num_batched_tokens": 2048,
    "max_num_seqs": 4,
    "block_size": BLOCK,
    "enable_prefix_caching": True,
    "disable_log_stats": False,
    "skip_tokenizer_init": True,
    "kv_cache_memory_bytes": 96 << 20,
    "distributed_executor_backend": "uni",
}
_IMPORTED = [
    "vllm.entrypoints.llm",
    "vllm.v1.engine.core",
    "vllm.v1.executor.multiproc_executor",
    "vllm.v1.worker.cpu_worker",
    "vllm.model_executor.models.llama",
]
_SECONDS = 300


@functools.cache
def _fork_server(release):
    """Returns the process that has imported this release."""
    server = forkserver.ForkServer()
    folder = str(vllm_on_cpu.folder_of(release))
    server.set_forkserver_preload(_IMPORTED)
    variables = ENVIRONMENT | vllm_on_cpu.variables_of(release)
    variables["PYTHONPATH"] = os.pathsep.join([folder, os.environ.get("PYTHONPATH", "")])
    # Python passes its own flags on, of which -B would overrule the variables.
    flags = mock.patch("multiprocessing.util._args_from_interpreter_flags", list)
    with mock.patch.dict(os.environ, variables), mock.patch("sys.path", [folder, *sys.path]), flags:
        server.ensure_running()
    return server


def fork(target, args, release=vllm_on_cpu.INSTALLED):
    """Returns a started process that has imported vLLM."""
    process = multiprocessing.get_context("forkserver").Process(target=target, args=args)
    # multiprocessing knows only one fork server, and gives the child this process's path.
    with (
        mock.patch.object(forkserver, "connect_to_new_process", _fork_server(release).connect_to_new_process),
        mock.patch("sys.path", [str(vllm_on_cpu.folder_of(release)), *sys.path]),
    ):
        process.start()
    return process


class QuickEngine:
    def __init__(self, log, transfer=None, *, before=None, package=None, environment=None, release=None, **settings):
        """`transfer`: vLLM's `kv_transfer_config`. `before`: a function that runs before vLLM starts. `package`: a
        folder that comes first in `sys.path`. `release`: a version of vLLM other than the installed one."""
        self.log = Path(log)
        self._pipe, theirs = multiprocessing.Pipe()
        arguments = (theirs, self.log, transfer, before, package, environment or {}, SETTINGS | settings)
        self._process = fork(_serve, arguments, release or vllm_on_cpu.INSTALLED)
        theirs.close()
        try:
            self.start_seconds = self.receive()
        except BaseException:
            self.kill()
            raise

    def call(self, function, *arguments, **more):
        self.send(function, *arguments, **more)
        return self.receive()

    def send(self, function, *arguments, **more):
        self._pipe.send(functools.partial(_call, function, arguments, more))

    def kill(self):
        import psutil

        left = set()
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(self._process.pid)
            left = {path for each in (process, *process.children(recursive=True)) for path in shared_memory(each.pid)}
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.join()
        for path in left:
            path.unlink(missing_ok=True)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def receive(self):
        assert self._pipe.poll(_SECONDS), f"the engine does not answer; its log is {self.log}"
        error, result = self._pipe.recv()
        assert error is None, f"{error}\nthe engine's log is {self.log}"
        return result


def _call(function, arguments, more, llm):
    return function(llm, *arguments, **more)


def _serve(pipe, log, transfer, before, package, environment, settings):
    os.setsid()
    os.environ.update(environment)
    file = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(file, 1)
    os.dup2(file, 2)
    if package:
        sys.path.insert(0, str(package))
        # Reading the arguments has imported the modules of the tests, and with them the current package.
        for name in [name for name in sys.modules if name.startswith("kvkeep.connectors")]:
            del sys.modules[name]
        if "kvkeep" in sys.modules and (Path(package) / "kvkeep").exists():
            sys.modules["kvkeep"].__path__.insert(0, str(Path(package) / "kvkeep"))
    from vllm import LLM
    from vllm.config import KVTransferConfig
    from vllm.model_executor.models import registry
    from vllm.v1.executor import multiproc_executor

    # Both would import vLLM again in a new process.
    registry._run_in_subprocess = lambda function: function()
    multiproc_executor.get_mp_context = lambda: multiprocessing.get_context("fork")
    try:
        if before:
            before()
        started = time.perf_counter()
        llm = LLM(**settings, kv_transfer_config=transfer and KVTransferConfig(**transfer))
        pipe.send((None, time.perf_counter() - started))
        while True:
            pipe.send((None, pipe.recv()(llm)))
    except Exception:  # noqa: BLE001 (the test shows it)
        pipe.send((traceback.format_exc(), None))
