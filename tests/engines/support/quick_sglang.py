"""SGLang's scheduler with a model on a CPU, forked from a process that has imported SGLang already.

    with QuickSGLang(log, endpoint, json_model_override_args=...) as engine:
        engine.call(ask, 1)         # runs ask(scheduler, 1) in the process of each rank

What needs a GPU or a compiler is substituted: pinned memory, the copies between the KV cache and the host pool, and
the hash of a page. Requests enter where those of SGLang's tokenizer do.
"""

import contextlib
import functools
import hashlib
import json
import logging
import multiprocessing
import os
import pickle
import re
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from array import array
from multiprocessing import connection, reduction
from pathlib import Path

from harness import MODELS, prompt

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "1",
}
SETTINGS = {
    "model_path": str(MODELS / "small"),
    "host": "127.0.0.1",
    "device": "cpu",
    "dtype": "float32",
    "attention_backend": "torch_native",
    "skip_tokenizer_init": True,
    "disable_overlap_schedule": True,
    "context_length": 2048,
    "max_total_tokens": 4096,
    "page_size": 64,
    "enable_hierarchical_cache": True,
    "hicache_ratio": 2.0,
    "hicache_mem_layout": "page_first",
    "hicache_write_policy": "write_through",
    "hicache_storage_prefetch_policy": "wait_complete",
}
LENGTH = 530
NEW_TOKENS = 12
_SECONDS = 300


def extra_config(endpoint, **options):
    backend = {"backend_name": "kvkeep", "module_path": "kvkeep.connectors.sglang", "class_name": "KVKeepStorage"}
    usual = {"interface_v1": 1, "hicache_storage_pass_prefix_keys": True}
    return json.dumps(backend | usual | {"kvkeep": {"endpoint": endpoint} | options})


@functools.cache
def _parent():
    """Starts the process that forks the engines. `multiprocessing` has only one such server, which is vLLM's."""
    ours, theirs = multiprocessing.Pipe()
    command = [sys.executable, "-c", f"import quick_sglang; quick_sglang._fork_engines({theirs.fileno()})"]
    environment = os.environ | ENVIRONMENT
    process = subprocess.Popen(command, pass_fds=[theirs.fileno()], env=environment, cwd=Path(__file__).parent)
    theirs.close()
    return ours, process


class QuickSGLang:
    def __init__(self, log, endpoint=None, *, options=None, before=None, package=None, **settings):
        """`options`: those of the backend. `before`: a function that runs before SGLang starts. `package`: a folder
        that comes first in `sys.path`."""
        self.log = Path(log)
        self._ranks = []
        if endpoint is not None:
            settings["hicache_storage_backend"] = "dynamic"
            settings["hicache_storage_backend_extra_config"] = extra_config(endpoint, **options or {})
        parent, process = _parent()
        self._meeting = tempfile.TemporaryDirectory()
        try:
            for rank in range(settings.get("tp_size", 1)):
                ours, theirs = multiprocessing.Pipe()
                reduction.send_handle(parent, theirs.fileno(), process.pid)
                theirs.close()
                self._ranks.append((parent.recv(), ours))
                ours.send((self.log, package))
                ours.send((before, SETTINGS | settings, rank, self._meeting.name))
            self._answers()
        except BaseException:
            self.kill()
            raise

    def call(self, function, *arguments, **more):
        """Returns the result of the first rank."""
        for _, pipe in self._ranks:
            pipe.send((function, arguments, more))
        return self._answers()[0]

    def kill(self):
        for pid, pipe in self._ranks:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            pipe.close()
        self._ranks = []
        self._meeting.cleanup()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def _answers(self):
        results = []
        for _, pipe in self._ranks:
            assert pipe.poll(_SECONDS), f"the engine does not answer; its log is {self.log}"
            error, result = pipe.recv()
            assert error is None, f"{error}\nthe engine's log is {self.log}"
            results.append(result)
        return results


# Functions for `call`.


def send(scheduler, kind, **fields):
    """Passes a request of this class of `io_struct` to the scheduler, and returns its answer."""
    from sglang.srt.managers import io_struct

    return scheduler._request_dispatcher(getattr(io_struct, kind)(**fields))


def control(scheduler, kind, **fields):
    answer = send(scheduler, kind, **fields)
    assert answer.success, answer


def submit(scheduler, seed=1, length=LENGTH, **more):
    """Adds a prompt to the queue, and returns SGLang's `Req`."""
    send_prompt(scheduler, seed, length, **more)
    return scheduler.waiting_queue[-1]


def send_prompt(scheduler, seed, length, **more):
    from sglang.srt.sampling.sampling_params import SamplingParams

    params = SamplingParams(max_new_tokens=NEW_TOKENS, temperature=0, ignore_eos=True)
    params.normalize(None)
    scheduler.test_requests = getattr(scheduler, "test_requests", 0) + 1
    fields = dict.fromkeys(("input_text", "input_embeds", "mm_inputs", "token_type_ids", "token_ids_logprob"))
    fields |= {"return_logprob": False, "logprob_start_len": -1, "top_logprobs_num": 0, "stream": False}
    fields |= {"rid": f"request {scheduler.test_requests}", "input_ids": array("q", prompt(seed, length))}
    send(scheduler, "TokenizedGenerateReqInput", sampling_params=params, **fields | more)


def finish(scheduler, request):
    """Runs the scheduler until the request has ended and its pages are saved. Returns the number of cached tokens,
    and the generated tokens."""
    while not request.finished():
        _step(scheduler)
    while not _all_ranks(scheduler, scheduler.is_fully_idle()):
        _step(scheduler)
    return request.cached_tokens, list(request.output_ids)


def ask(scheduler, seed=1, length=LENGTH, adapter=None):
    """`adapter`: the name of one in `lora_paths`, or the id of one that was loaded later."""
    from sglang.srt.runtime_context import get_lora

    ids = {each.lora_name: each.lora_id for each in get_lora().lora_paths or ()}
    return finish(scheduler, submit(scheduler, seed, length, lora_id=ids.get(adapter, adapter)))


def flush(scheduler):
    assert scheduler.flush_cache()


def backend(scheduler):
    return scheduler.tree_cache.cache_controller.storage_backend


def wait_ready(scheduler):
    return backend(scheduler).wait_ready(30)


def describe(scheduler):
    return backend(scheduler).describe()["kv"]


def _all_ranks(scheduler, is_true):
    import torch

    votes = torch.tensor([int(is_true)])
    torch.distributed.all_reduce(votes, torch.distributed.ReduceOp.MIN, scheduler.tp_cpu_group)
    return bool(votes)


def _step(scheduler):
    plan = scheduler.get_next_batch_to_run(running_batch=scheduler.running_batch, last_batch=scheduler.last_batch)
    scheduler.running_batch = plan.running_batch
    batch = plan.batch_to_run
    if batch:
        scheduler.process_batch_result(batch, scheduler.run_batch(batch))
    else:
        time.sleep(0.002)
    scheduler.last_batch = batch


# The processes of the engines.


def _fork_engines(descriptor):
    import sglang.srt.managers.scheduler
    import sglang.srt.models.registry  # noqa: F401 (it imports all models)

    _substitute()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    tests = connection.Connection(descriptor)
    with contextlib.suppress(EOFError):
        while True:
            pipe = connection.Connection(reduction.recv_handle(tests))
            if (pid := os.fork()) == 0:
                try:
                    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                    tests.close()
                    _serve(pipe)
                finally:
                    os._exit(0)
            pipe.close()
            tests.send(pid)


def _serve(pipe):
    log, package = pipe.recv()
    file = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(file, 1)
    os.dup2(file, 2)
    logging.basicConfig(level=logging.INFO, force=True)
    if package:
        sys.modules["kvkeep"].__path__.insert(0, str(Path(package) / "kvkeep"))
    try:
        scheduler = _start(*pipe.recv())
        # The engine is killed, so it cannot remove the file in which it publishes its load.
        for path in set(re.findall(r"/dev/shm/sglang_loads_\S+", Path("/proc/self/maps").read_text())):
            Path(path).unlink(missing_ok=True)
        pipe.send((None, None))
        while True:
            function, arguments, more = pipe.recv()
            pipe.send((None, function(scheduler, *arguments, **more)))
    except Exception:  # noqa: BLE001 (the test reports it)
        pipe.send((traceback.format_exc(), None))


def _start(before, settings, rank, meeting):
    import torch
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.runtime_context import SpawnRanks, publish
    from sglang.srt.server_args import PortArgs, ServerArgs

    # SGLang refuses several ranks on one NUMA node, unless it is told their cores.
    if (ranks := settings.get("tp_size", 1)) > 1:
        os.environ["SGLANG_CPU_OMP_THREADS_BIND"] = "|".join([str(min(os.sched_getaffinity(0)))] * ranks)
    if settings.get("enable_lora"):
        torch.Tensor.pin_memory = lambda tensor, *_: tensor
        for name in ("tensor", "zeros", "empty"):
            setattr(torch, name, functools.partial(_without_pinning, getattr(torch, name)))
    if before:
        before()
    # Otherwise torch would listen on all addresses.
    os.environ["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = f"file://{meeting}/store"
    arguments = ServerArgs(**settings)
    ports = Path(meeting) / "ports"
    arguments.resolve_once()
    arguments.check_server_args()
    publish(arguments, role="scheduler", ranks=SpawnRanks(world_rank=rank, dp_rank=None, gpu_id=0))
    if rank == 0:
        ports.with_suffix(".new").write_bytes(pickle.dumps(PortArgs.init_new(arguments)))
        ports.with_suffix(".new").rename(ports)
    while not ports.exists():
        time.sleep(0.01)
    torch.set_grad_enabled(False)
    return Scheduler(arguments, pickle.loads(ports.read_bytes()))


class _Hashes:
    """For token ids of 32 bits, the result equals that of SGLang's tree in Rust, which hashes the pages that it saves."""

    @staticmethod
    def get_hash(tokens, count, width, is_bigram, digest, page):
        hashes = []
        for first in range(0, count, page or count):
            ids = list(tokens[first : min(count, first + (page or count))])
            ids = array("I" if max(ids) < 1 << 32 else "q", ids)
            digest = hashlib.sha256((digest or b"") + ids.tobytes()).digest()
            hashes.append(digest.hex())
        return hashes if page else hashes[0]


def _without_pinning(create, *arguments, pin_memory=False, **more):
    return create(*arguments, **more)


def _substitute():
    import kvkeep  # noqa: F401 (so that `package` can take its place)
    from sglang.srt.distributed.device_communicators import pynccl
    from sglang.srt.mem_cache.cpp_utils import native_hash
    from sglang.srt.mem_cache.pool_host import base, common, mha

    def load(pool, device_pool, host, device, layer, io_backend, **_):
        pool.device_k_buffers[layer][device] = pool.k_buffer[host, layer]
        pool.device_v_buffers[layer][device] = pool.v_buffer[host, layer]

    def back_up(pool, device_pool, host, device, io_backend):
        for layer in range(pool.layer_num):
            pool.k_buffer[host, layer] = pool.device_k_buffers[layer][device]
            pool.v_buffer[host, layer] = pool.device_v_buffers[layer][device]

    mha.MHATokenToKVPoolHost.load_to_device_per_layer = load
    mha.MHATokenToKVPoolHost.backup_from_device_all_layer = back_up
    # Without this library, ranks communicate through gloo.
    pynccl.NCCLLibrary = None
    common._cuda_host_register = lambda *_, **__: None
    native_hash._load_native_hash_module = lambda: _Hashes
    # SGLang keeps more memory free than a small machine has.
    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 1 << 28
