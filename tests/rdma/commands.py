"""What `kvkeep doctor` and `kvkeep bench network` report about real cards."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

from servers import WAIT_SECONDS, Server
from testbed import Kvkeepd, clean_environment, eventually, program
from testbed.cluster import Cluster

LITTLE_LOCKED_MEMORY = ["setpriv", "--bounding-set=-ipc_lock", "prlimit", f"--memlock={1 << 20}"]


def findings(node: Kvkeepd, level: str) -> str:
    checks = [check for check in node.ctl("doctor", check=False)["checks"] if check["name"].startswith("RDMA")]
    return "\n".join(f"{check['found']} / {check['advice']}" for check in checks if check["level"] == level)


def expect(node: Kvkeepd, level: str, *phrases: str) -> None:
    def is_reported() -> bool:
        text = findings(node, level)
        print(f"{level}: {text}")
        return all(phrase in text for phrase in phrases)

    eventually(is_reported, WAIT_SECONDS, f"doctor reports {phrases}", every=5)


def doctor(cluster: Cluster, first: Server, second: Server) -> None:
    expect(first.node, "ok", "a4 from b4 (MTU 4096)", "a6 from b6 (MTU 4096)", "rdma-core 65.0")

    first.cards[0].down()
    expect(first.node, "warn", "the port of a4 is down", "cable")
    first.cards[0].up()

    with second.cards[1].losing_large_packets():
        expect(first.node, "warn", "a6", "rdma.mtu")

    cluster.settings["rdma.gid_index"] = 99
    second.restart()
    expect(second.node, "warn", "no address with index 99", "(192.0.2.2)")
    del cluster.settings["rdma.gid_index"]

    command = second.node.command()
    second.node.command = lambda: [*LITTLE_LOCKED_MEMORY, *command]
    second.restart()
    keys = [bytes(32)]
    first.offer(keys, second)
    assert second.hits(keys) == 1, "TCP carries the blocks of a node that cannot register its memory"
    expect(second.node, "warn", "locked memory is limited to 1024 KiB", "IPC_LOCK")


def measure(remote_prefix: list[str]) -> subprocess.CompletedProcess[str]:
    with tempfile.TemporaryDirectory() as folder:
        # The benchmark starts the server beside it.
        for name in ("kvkeepd", "kvkeep-bench"):
            shutil.copy(program(name), Path(folder, name))
        command = f"{folder}/kvkeep-bench network 127.0.0.1 --rdma-devices a4 --remote-rdma-devices b4"
        command += " --service-level 3 --pkey-index 0 --mib 128 --part-bytes 256KiB --clients 2 --rounds 1 --json -"
        remote = ["--remote", " ".join([*remote_prefix, f"{folder}/kvkeep-bench"])]
        done = subprocess.run(
            [*command.split(), *remote], env=clean_environment(), capture_output=True, text=True, check=False
        )
    print(done.stderr)
    return done


def bench() -> None:
    refused = measure(LITTLE_LOCKED_MEMORY)
    assert refused.returncode == 1
    assert "b4 on the other host: b4 cannot register" in refused.stderr
    assert "locked memory is limited to 1024 KiB" in refused.stderr

    done = measure([])
    assert done.returncode == 0
    report = json.loads(done.stdout)
    assert [(card["host"], card["name"]) for card in report["cards"]] == [("this", "a4"), ("other", "b4")], report
    for card in report["cards"]:
        assert "Gb/sec" in card["hardware"]["rate"], card
        assert card["errors"]["retry_exceeded_err"] == 0, card
    cases = {case["name"]: case["medians"] for case in report["cases"]}
    assert cases.keys() == {"get over RDMA", "ib_read_bw", "get over TCP", "iperf3"}, report
    assert all(case["gb_per_s"] > 0 for case in cases.values()), cases
    assert [cases[f"get over {transport}"]["rdma_pct"] for transport in ("RDMA", "TCP")] == [100, 0], cases
