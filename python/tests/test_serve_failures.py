"""`kvkeep serve` after a failed start and after a kill. A program in vLLM's place has a core and a worker, as vLLM does."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import kvkeep
import pytest
from testbed import eventually

ENGINE = """
import logging, multiprocessing, os, signal, sys, time
from multiprocessing.shared_memory import SharedMemory

def work(started):
    os.setpgrp()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    memory = SharedMemory(create=True, size=1)
    print(f"worker {os.getpid()} has memory {memory.name}.", flush=True)
    started.send(True)
    time.sleep(600)

def run_core(started, error):
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        if error:
            raise eval(error)
    except Exception:
        logging.getLogger("vllm").exception("EngineCore failed to start.")
        raise
    work_process = multiprocessing.get_context(os.environ["METHOD"]).Process(target=work, args=(started,))
    work_process.start()
    work_process.join()

def wait_for_engine_startup():
    context = multiprocessing.get_context(os.environ["METHOD"])
    ours, theirs = context.Pipe()
    error = os.environ.get("ERROR") if "--kv-transfer-config" in sys.argv else None
    core = context.Process(target=run_core, args=(theirs, error))
    core.start()
    while not ours.poll(0.05):
        if not core.is_alive():
            raise RuntimeError("Engine core initialization failed")

def main():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print("vLLM starts", flush=True)
    wait_for_engine_startup()
    print("vLLM serves", "with" if "--kv-transfer-config" in sys.argv else "without", "the connector", flush=True)
    time.sleep(600)
"""
REFUSAL = "AssertionError('Encoder-decoder models are not supported with KV connectors')"


@pytest.fixture
def serve(tmp_path):
    (tmp_path / "vllm/entrypoints/cli").mkdir(parents=True)
    (tmp_path / "vllm/__init__.py").touch()
    (tmp_path / "vllm/entrypoints/cli/main.py").write_text(ENGINE)
    environment = {name: value for name, value in os.environ.items() if name != "KVKEEP_ENDPOINT"}
    environment |= {
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(Path(kvkeep.__file__).parents[1])]),
        "PATH": os.pathsep.join([str(Path(os.environ["KVKEEP_KVKEEPD"]).parent), os.environ["PATH"]]),
        "XDG_DATA_HOME": str(tmp_path),
        "METHOD": "fork",
    }
    started = []

    def start(*flags, **variables):
        """Returns the process and its output, as soon as it serves or has ended."""
        log = tmp_path / "log"
        command = [sys.executable, "-m", "kvkeep", "serve", "model", *flags]
        with log.open("w") as file:
            process = subprocess.Popen(
                command, env=environment | variables, stdout=file, stderr=file, start_new_session=True
            )
        started.append(process)
        eventually(lambda: process.poll() is not None or "vLLM serves" in log.read_text(), 120)
        return process, log.read_text()

    yield start
    for process in started:
        process.kill()
        process.wait()
    for pid in programs_of(tmp_path):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    eventually(lambda: not programs_of(tmp_path), 60)


def programs_of(folder):
    """Returns the command lines of the processes that come from a command of this test, by their ids."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"XDG_DATA_HOME={folder}\0".encode() in (process / "environ").read_bytes():
                found[int(process.name)] = (process / "cmdline").read_text()
    return found


def absent_server(folder):
    return f"--endpoint=unix:{folder}/none"


@pytest.mark.parametrize(
    "error",
    [
        "os.kill(os.getpid(), signal.SIGKILL)",
        "ValueError('Free memory on device is less than desired')",
        "ValueError('/mnt/kvkeep/connector-7b is not a folder')",
        "OSError('the port of another connector is in use')",
    ],
)
def test_a_start_that_fails_for_another_reason_ends_the_command(serve, tmp_path, error):
    process, log = serve(absent_server(tmp_path), ERROR=error)
    assert (process.poll(), log.count("vLLM starts")) == (1, 1) and "without external cache" not in log


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_refusal_in_another_process_starts_the_engine_without_the_connector(serve, tmp_path, method):
    _, log = serve(absent_server(tmp_path), ERROR=REFUSAL, METHOD=method)
    assert "runs without external cache" in log and "vLLM serves without the connector" in log
    assert sum("kvkeep._watcher" in command for command in programs_of(tmp_path).values()) == 1


@pytest.mark.parametrize("flag", ["--durable", "--persistent", "--option=durable_sessions=true"])
def test_no_refusal_lets_the_engine_serve_without_the_sessions_that_were_asked_for(serve, tmp_path, flag):
    process, log = serve(absent_server(tmp_path), flag, ERROR=REFUSAL)
    assert (process.poll(), log.count("vLLM starts")) == (1, 1)
    process, log = serve(absent_server(tmp_path), flag, "--kv-offloading-size=4")
    assert (process.poll(), log.count("vLLM starts")) == (1, 0)
    assert "replaces every connector" in log and "To serve without KVKeep and its sessions, leave out --" in log


@pytest.mark.parametrize(
    ("flags", "method", "kill"),
    [([], "fork", os.kill), ([], "spawn", os.killpg), (["--conversations", "--port=0"], "spawn", os.kill)],
)
def test_only_the_server_outlives_a_killed_command(serve, tmp_path, flags, method, kill):
    endpoint = f"local:{tmp_path}/data?dram=64MiB&nvme=64MiB&idle=600"
    process, log = serve("--endpoint", endpoint, *flags, METHOD=method)
    worker, memory = re.search(r"worker (\d+) has memory (\w+)", log).groups()
    running = programs_of(tmp_path)
    (server,) = (pid for pid, command in running.items() if "--detached" in command)
    assert int(worker) in running
    kill(process.pid, signal.SIGKILL)
    eventually(lambda: set(programs_of(tmp_path)) == {server}, 60)
    # Python's resource tracker removes it, unless that is killed with the whole group.
    leftover = Path("/dev/shm", memory)
    assert kill is os.killpg or not leftover.exists()
    leftover.unlink(missing_ok=True)
