"""Sizes in a pod, whose /dev/shm, memory and volume are small. tests/engines has such a pod with the real vLLM."""

import contextlib
import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import kvkeep
import pytest
from conftest import blocks, layout, prefix
from testbed import Kvkeepd, StartError, clean_environment, eventually, program, sizes
from testbed.pod import Container, PodMounts, may_mount

MIB = 1 << 20
GIB = 1 << 30
STAND_IN = """
import json, os, sys

def main():
    print(json.dumps({"arguments": sys.argv[1:], "cache_gib": os.environ.get("VLLM_CPU_KVCACHE_SPACE")}))
"""


@pytest.fixture
def pod():
    if not may_mount():
        pytest.skip("no right to mount a small file system")
    with PodMounts("512m") as mounts:
        yield mounts


@pytest.fixture
def server_in(pod, tmp_path):
    """Returns a server of the pod that has not been started."""
    with contextlib.ExitStack() as servers:

        def make(*flags, data=tmp_path / "data"):
            listen = ("--listen", "off", "--unix-socket", tmp_path / f"{data.name}.sock")
            # The tests read the newest blocks of a full cache.
            server = Kvkeepd(*listen, "--policy", "lru", *flags, data=data, memory=Path("/dev/shm"), wrapper=pod.enter)
            servers.enter_context(server)
            server.endpoint = f"unix:{listen[-1]}"
            return server

        yield make


@pytest.fixture
def serve(pod, tmp_path):
    """Runs `kvkeep serve` for a CPU in the pod, with a program in vLLM's place. Returns its exit code and its output."""
    main = tmp_path / "vllm/entrypoints/cli/main.py"
    main.parent.mkdir(parents=True)
    main.write_text(STAND_IN)
    (tmp_path / "vllm/__init__.py").touch()
    environment = {
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(Path(kvkeep.__file__).parents[1])]),
        "PATH": os.pathsep.join([str(program("kvkeepd").parent), os.environ["PATH"]]),
        "XDG_DATA_HOME": tmp_path,
        "XDG_STATE_HOME": tmp_path,
        "VLLM_TARGET_DEVICE": "cpu",
    }

    def run(*flags, wrapper=()):
        command = ("env", "-u", "VLLM_CPU_KVCACHE_SPACE", sys.executable, "-m", "kvkeep", "serve", "model", *flags)
        with Container(pod, *wrapper, *command, environment=environment) as container:
            return container.start(wait=False).process.wait(120), container.log()

    return run


def started_with(said):
    return json.loads(next(line for line in said.splitlines() if line.startswith("{")))


def defaults(pod):
    command = [*pod.enter, program("kvkeepd"), "--data-dir", pod.disk, "config", "show"]
    return tomllib.loads(subprocess.check_output(command, env=clean_environment(), text=True))


def tier(server, name):
    return next(each for each in server.ctl("status")["tiers"] if each["tier"] == name)


def open_namespace(server):
    namespace = kvkeep.Client(server.endpoint, liveness_timeout=30).namespace("chat", layout(MIB), "weights")
    assert namespace.ready(30)
    return namespace


def put(server, mebibytes, **options):
    """Returns the keys of the last four blocks, and their bytes."""
    stored = blocks(4, MIB)
    with open_namespace(server) as namespace:
        for _ in range(mebibytes // 4):
            keys = prefix(4)
            eventually(lambda keys=keys: is_stored(namespace, keys, stored, **options), what="a put finds room")
    return keys, stored


def is_stored(namespace, keys, stored, **options):
    with contextlib.suppress(kvkeep.Error):
        namespace.put_from(keys, stored, **options)
    return namespace.lookup(keys).prefix_blocks == len(keys)


def has(server, keys, stored):
    loaded = [bytearray(MIB) for _ in keys]
    with open_namespace(server) as namespace:
        return namespace.get_into(keys, loaded).hits == len(keys) and loaded == stored


def refusal(server, *flags):
    with pytest.raises(StartError) as refused:
        server.start(*flags)
    return str(refused.value)


@pytest.mark.parametrize(
    ("shm", "limit", "dram"),
    [("1g", 4 * GIB, "512MiB"), ("512m", 4 * GIB, "192MiB"), ("100m", 4 * GIB, "64MiB"), ("1g", GIB, "256MiB")],
)
def test_the_default_of_dram_fits_both_dev_shm_and_the_memory_limit(pod, shm, limit, dram):
    pod.mount("/dev/shm", f"remount,size={shm}")
    pod.limit_memory(limit)
    assert defaults(pod)["dram"]["bytes"] == dram


def test_a_full_cache_keeps_its_size_and_its_blocks_through_restarts_and_leaves_room(pod, server_in):
    server = server_in("--no-nvme").start()
    last = put(server, 256)
    for _ in range(3):
        assert pod.free_mib() >= 320
        server.restart()
        assert tier(server, "dram")["capacity_bytes"] == 192 * MIB and has(server, *last)


def test_the_default_gives_back_what_a_larger_tier_has_left_in_dev_shm(pod, server_in):
    pod.mount("/dev/shm", "remount,size=384m")
    server = server_in("--nvme-bytes", "64MiB", "--keep-free-bytes", 0).start("--dram-bytes", "192MiB")
    durable = put(server, 4, durability="durable")
    put(server, 192)
    assert pod.free_mib() < 240
    server.restart()
    assert pod.free_mib() >= 320 and has(server, *durable)


def test_two_servers_with_defaults_leave_room_together(pod, server_in, tmp_path):
    servers = [server_in("--no-nvme", data=tmp_path / name) for name in ("first", "second")]
    # The second one starts while the first has little, and both then grow.
    pod.mount("/dev/shm", "remount,size=768m")
    for server in servers:
        server.start()
    for server in servers:
        assert has(server, *put(server, 300))
    eventually(lambda: pod.free_mib() >= 320, what="the engine has its room")


def test_dram_that_cannot_fit_is_refused_with_the_numbers(pod, server_in):
    server = server_in("--no-nvme")
    assert "(dram.bytes=513MiB, dram.dir=/dev/shm, size=512" in refusal(server, "--dram-bytes", "513MiB")
    server.start("--dram-bytes", "512MiB", "--dram-ready-bytes", 0).stop()
    pod.limit_memory(400 * MIB)
    assert "raise the limit (dram.bytes=512MiB, memory=400" in refusal(server, "--dram-bytes", "512MiB")


def test_dram_that_others_occupy_for_the_moment_only_gets_a_warning(pod, server_in):
    with pod.inside("/dev/shm/other").open("wb") as other:
        os.posix_fallocate(other.fileno(), 0, 64 * MIB)
    server = server_in("--no-nvme", "--dram-bytes", "500MiB", "--dram-ready-bytes", 0).start()
    assert "dram.bytes is 500MiB, but /dev/shm has only 448" in server.log()


def test_nvme_that_cannot_fit_is_refused_unless_the_disk_has_shrunk_below_it(pod, server_in):
    pod.mount(pod.disk, "size=1g,mode=700")
    server = server_in("--dram-bytes", "64MiB", data=pod.disk)
    said = refusal(server, "--nvme-bytes", "769MiB")
    assert "(nvme.bytes=769MiB, nvme.keep_free_bytes=256MiB, disk=1" in said
    server.start("--nvme-bytes", "768MiB").stop()
    pod.mount(pod.disk, "remount,size=512m")
    assert "nvme.bytes=769MiB" in refusal(server, "--nvme-bytes", "769MiB")
    assert "nvme.bytes is 768MiB, but the disk has only" in server.start("--nvme-bytes", "768MiB").log()


def test_the_folder_of_a_release_that_accepted_any_size_keeps_starting_with_it(pod, server_in):
    pod.mount(pod.disk, "size=1g,mode=700")
    server = server_in(*sizes("128MiB", "512MiB"), data=pod.disk).start()
    durable = put(server, 4, durability="durable")
    put(server, 128)
    server.kill()
    pod.inside(pod.disk / "sizes").unlink()
    server.flags[-6:] = sizes("1GiB", "2GiB")
    for end in (server.stop, server.kill):
        assert has(server.start("--dram-ready-bytes", 0), *durable)
        end()
    server.flags[-6:] = sizes("2GiB", "2GiB")
    assert "dram.bytes exceeds" in refusal(server)


def test_the_defaults_store_durable_blocks_on_a_small_volume(pod, server_in):
    pod.mount(pod.disk, "size=1g,mode=700")
    assert [defaults(pod)["nvme"][name] for name in ("bytes", "keep_free_bytes")] == ["384MiB", "256MiB"]
    server = server_in(data=pod.disk).start()
    durable = put(server, 4, durability="durable")
    server.stop()
    assert has(server.start(), *durable)


def test_serve_caches_in_memory_on_a_full_disk_but_promises_no_sessions(pod, serve):
    pod.mount(pod.disk, "size=80m,mode=700")
    with pod.inside(pod.disk / "other").open("wb") as other:
        os.posix_fallocate(other.fileno(), 0, 60 * MIB)
    code, said = serve("--data-dir", pod.disk)
    assert code == 0 and "192 MiB of dram, 64 MiB of nvme" in said, said
    code, said = serve("--data-dir", pod.disk, "--durable")
    assert code != 0 and "--durable needs a server with disk space" in said, said


def test_serve_refuses_a_size_that_cannot_fit(serve):
    code, said = serve("--dram", "1GiB")
    assert code != 0 and "dram.bytes=1GiB, dram.dir=/dev/shm, size=512" in said, said


def test_serve_leaves_a_tiny_dev_shm_to_the_engine(pod, serve):
    pod.mount("/dev/shm", "remount,size=256m")
    code, said = serve()
    assert code == 0 and "free=256" in said and "needed=384MiB" in said, said
    assert pod.free_mib() == 256


def test_the_files_of_a_killed_engine_do_not_keep_the_smallest_pod_from_starting(pod, serve):
    pod.mount("/dev/shm", "remount,size=384m")
    pod.inside("/dev/shm/psm_left").write_bytes(bytes(MIB))
    code, said = serve()
    assert code == 0 and "64 MiB of dram" in said, said


def test_the_cache_of_vllm_on_a_cpu_fits_the_memory_limit(pod, serve, tmp_path):
    pod.limit_memory(2 * GIB)
    code, said = serve("--endpoint", f"unix:{tmp_path}/none")
    found = started_with(said)
    assert code == 0 and found["cache_gib"] is None
    assert found["arguments"][2:4] == ["--kv-cache-memory-bytes", str(512 * MIB)]


def test_the_cache_of_vllm_on_a_cpu_does_not_shrink_when_the_server_has_filled_its_memory(pod, serve, tmp_path):
    arena = pod.inside(f"/dev/shm/kvkeep-{os.getuid()}-00000000")
    arena.mkdir()
    with (arena / "arena-0000.slots").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 64 * MIB)
    (tmp_path / "meminfo").write_text(f"MemAvailable: {960 << 10} kB\n")
    bind = f'mount --bind {tmp_path}/meminfo /proc/meminfo && exec "$@"'
    _, said = serve("--endpoint", f"unix:{tmp_path}/none", wrapper=("sh", "-c", bind, "-"))
    assert started_with(said)["arguments"][2:4] == ["--kv-cache-memory-bytes", str(256 * MIB)]
