"""Engines, the command line and backups say so when the servers of their endpoint belong to different clusters."""

import json
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import kvkeep
import pytest
from testbed import eventually
from testbed.build import program
from testbed.cluster import Cluster, Node
from testbed.kvkeepd import Kvkeepd, sizes
from testbed.process import clean_environment

DIFFERENT = "belong to different clusters"
LAYOUT = kvkeep.KvLayout(
    "m", [kvkeep.Group(16, 4096)], dtype="bf16", memory_layout="l", hash_algorithm="h", tokens_per_block=16
)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster({"cluster.silence_timeout_ms": 2000}) as cluster:
        yield cluster


def endpoint_of(*servers: Kvkeepd) -> str:
    return ",".join(server.endpoint for server in servers)


def start_ctl(endpoint: str, *words: object) -> subprocess.Popen[str]:
    command = [program("kvkeepctl"), "--endpoint", endpoint, "--timeout-ms", "60s", *map(str, words)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=clean_environment())


def ctl(endpoint: str, *words: object) -> tuple[int, str, str]:
    process = start_ctl(endpoint, *words)
    output, errors = process.communicate()
    return process.returncode, output, errors


@contextmanager
def engine(endpoint: str) -> Iterator[kvkeep.Namespace]:
    with closing(kvkeep.Client(endpoint, liveness_timeout=10).namespace("chat", LAYOUT, "weights")) as namespace:
        assert namespace.ready(60)
        yield namespace


def warning_of(namespace: kvkeep.Namespace, caplog: pytest.LogCaptureFixture, text: str) -> str:
    def warnings() -> list[str]:
        # A warning reaches Python's log when a call returns.
        namespace.lookup([b"key"])
        return [message for message in caplog.messages if text in message]

    [warning] = eventually(warnings, 60)
    return warning


def reinstall(node: Node) -> None:
    node.lose_memory()
    shutil.rmtree(node.data)
    node.start()


def test_an_engine_names_the_servers_of_each_cluster_and_keeps_working(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    first = cluster.add(None)
    stray = cluster.add(None)
    with engine(endpoint_of(first, stray)) as namespace:
        warning = warning_of(namespace, caplog, DIFFERENT)
        assert f"{first.endpoint} (one cluster); {stray.endpoint} (another cluster)" in warning
        eventually(lambda: namespace.put_from([b"key"], [bytes(4096)]).all_kept)


def test_an_engine_follows_a_reinstalled_cluster_with_a_warning(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    node = cluster.add(None)
    with engine(node.endpoint) as namespace:
        reinstall(node)
        assert node.endpoint in warning_of(namespace, caplog, "belongs to a different cluster than before")
        eventually(lambda: namespace.put_from([b"key"], [bytes(4096)]).all_kept)


def test_commands_warn_and_backups_refuse(cluster: Cluster, tmp_path: Path) -> None:
    cluster.form(2)
    stray = cluster.add(None)
    sound = endpoint_of(*cluster.nodes[:2])
    mixed = f"{stray.endpoint},{sound}"
    assert ctl(sound, "tenant", "list")[::2] == (0, "")
    eventually(lambda: ctl(sound, "backup", "create", tmp_path / "sound")[0] == 0, 60)

    # A command waits only briefly for the other servers.
    eventually(lambda: DIFFERENT in ctl(mixed, "tenant", "list")[2])
    assert ctl(mixed, "tenant", "list")[0] == 0
    assert DIFFERENT in ctl(mixed, "--json", "doctor")[1]
    for words in (["create", tmp_path / "mixed"], ["restore", tmp_path / "sound"]):
        code, _, errors = ctl(mixed, "--json", "backup", *words)
        assert code == 1
        servers = f"{stray.endpoint} (one cluster); {sound.replace(',', ', ')} (another cluster)"
        assert json.loads(errors)["message"].endswith(f"{DIFFERENT}: {servers}")
    assert not (tmp_path / "mixed").exists()


def test_a_list_of_single_servers_works_with_the_first(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> None:
    flags = [*sizes("64MiB", "64MiB"), "--listen", "127.0.0.1:0"]
    with Kvkeepd(*flags).start_or_close() as first, Kvkeepd(*flags).start_or_close() as second:
        assert ctl(f"{first.endpoint},{first.address}", "tenant", "list")[::2] == (0, "")
        both = endpoint_of(first, second)
        warning = "are not nodes of one cluster"
        with engine(both) as namespace:
            assert f"{second.endpoint} (no cluster)" in warning_of(namespace, caplog, warning)
        eventually(lambda: warning in ctl(both, "tenant", "list")[2])
        assert ctl(both, "--json", "tenant", "list")[::2] == (0, "")
        assert ctl(both, "backup", "create", tmp_path / "backup")[0] == 0


def test_a_backup_is_not_finished_by_a_cluster_that_has_replaced_its_own(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.add(None)
    with engine(node.endpoint) as namespace:
        eventually(lambda: namespace.put_from([b"key"], [bytes(4096)]).all_kept)
        namespace.sessions.save("bob", list(range(16)), [b"key"], durability="durable")
    node.stop()
    node.environment["KVKEEP_FAILPOINT"] = "get.fetched:1:stop"
    node.start()
    del node.environment["KVKEEP_FAILPOINT"]
    backup = start_ctl(node.endpoint, "backup", "create", tmp_path / "backup")
    try:
        state = Path(f"/proc/{node.process.pid}/status")
        eventually(lambda: "(stopped)" in state.read_text(), 60)
        backup.send_signal(signal.SIGSTOP)
        reinstall(node)
    finally:
        backup.send_signal(signal.SIGCONT)
    errors = backup.communicate()[1]
    assert backup.returncode != 0, errors
    assert not (tmp_path / "backup/index.tar").exists()
    assert "unfinished backup of another cluster" in ctl(node.endpoint, "backup", "create", tmp_path / "backup")[2]
