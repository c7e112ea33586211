"""The trials for a real vLLM with LMCache's server and the L2 adapter. The server starts and ends with each engine, so
that every hit comes from KVKeep."""

import functools
import json
import multiprocessing
import os
import socket
import sys
import time

from quick_engine import QuickEngine

from .with_vllm import Way

OURS = {"kv_connector": "KVKeepLMCacheConnector", "kv_connector_module_path": "kvkeep.connectors.lmcache.vllm"}
THEIRS = {
    "kv_connector": "LMCacheMPConnector",
    "kv_connector_module_path": "lmcache.integration.vllm.lmcache_mp_connector",
}
ENVIRONMENT = {"LMCACHE_TRACK_USAGE": "false", "DO_NOT_TRACK": "1"}


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def adapter(params):
    plugin = {"type": "plugin", "module_path": "kvkeep.connectors.lmcache", "class_name": "KVKeepAdapter"}
    return plugin | {"adapter_params": params}


def serve(port, l2):
    """Runs LMCache's server, without its HTTP interface and its metrics."""
    os.environ.update(ENVIRONMENT)
    from lmcache.v1.multiprocess import server

    sys.argv = ["lmcache", "--host", "127.0.0.1", "--port", str(port), "--disable-observability"]
    sys.argv += ["--l1-size-gb", "0.125", "--no-l1-use-lazy", "--eviction-policy", "LRU"]
    sys.argv += ["--supported-transfer-mode", "engine_driven"]
    sys.argv += ["--l2-adapter", json.dumps(l2)]
    given = server.parse_args()
    server.run_cache_server(
        server.parse_args_to_mp_server_config(given),
        server.parse_args_to_config(given),
        server.parse_args_to_observability_config(given),
        start_prometheus_http_server=False,
    )


def wait_for(port, process):
    while True:
        assert process.is_alive(), "LMCache's server has ended"
        with socket.socket() as client:
            if client.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.05)


def transfer(ports, connector=OURS, **options):
    extra = {"lmcache.mp.server_urls": [f"tcp://127.0.0.1:{port}" for port in ports]}
    return connector | {"kv_role": "kv_both", "kv_connector_extra_config": extra | {"kvkeep": options}}


def prepare():
    """For `before`. On a CPU, vLLM searches all modules for kernels, and fails at numba's, which LMCache imports."""
    from vllm.platforms import current_platform

    current_platform.register_triton_kernel_overrides()
    type(current_platform).register_triton_kernel_overrides = classmethod(lambda _: None)


def start_servers(ports, l2, before):
    """Runs in the process of the engine, with which the servers are killed."""
    for port in ports:
        process = multiprocessing.get_context("fork").Process(target=serve, args=(port, l2))
        process.start()
        wait_for(port, process)
    prepare()
    if before:
        before()


def engine(bench, log, *, connector=OURS, servers=1, adapter_params=None, l2=None, before=None, **settings):
    ports = [free_port() for _ in range(servers)]
    adapter_params = {"endpoint": bench.server.endpoint} | (adapter_params or {})
    before = functools.partial(start_servers, ports, l2 or adapter(adapter_params), before)
    # The last release has no connector of its own.
    connector = THEIRS if "package" in settings else connector
    return QuickEngine(log, transfer(ports, connector), before=before, environment=ENVIRONMENT, **settings)


def _free_blocks(llm):
    """LMCache keeps the blocks of a finished request until a later step, which only vLLM's server runs by itself."""
    core = llm.llm_engine.engine_core.engine_core
    while core.scheduler.requests:
        core.step()


class _WithLMCache(Way):
    def flush(self, bench, engine):
        engine.call(_free_blocks)
        super().flush(bench, engine)
        engine.call(_free_blocks)


def _alone(bench, log, **settings):
    """LMCache with its own connector and its own adapter for files."""
    files = {"type": "fs_native", "base_path": str(bench.folder / "files")}
    return engine(bench, log, connector=THEIRS, l2=files, **settings)


WAY = _WithLMCache(engine)
ALONE = _WithLMCache(_alone, is_kvkeep=False)
TRIALS = WAY.trials()
