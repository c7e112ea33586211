"""One of three hosts has a fault while the engines of all work. The engines of the other two must keep working."""

import json
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import kvkeep
from fault_traffic import BLOCKS, OLDEST_S, KvKeep, keys_of
from hosts import Hosts, address, shell
from nodes import Nodes

FAULTS = ("kill", "stop", "partition", "nothing arrives", "no connection arrives", "full disk")
CONNECT_S = 2
HEALTHY_S = 10
FAULT_S = 10
LAST_CALLS_S = 20
MIN_LOADED = 0.75
"""The share of a healthy host's prompts that must be hits. On a busy machine, some lookups are late."""
MIN_STORED = 0.5
"""The share of its rate of puts that a healthy host must keep during the fault."""


def begin_fault(fault, hosts, host, processes, folder):
    if fault in ("kill", "stop"):
        for process in processes:
            process.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
    elif fault == "full disk":
        shell(f"cat /dev/zero > {folder}/{host}/ballast || true")
    elif fault == "no connection arrives":
        hosts.drop(host, "tcp dport 7000-20000")
    else:
        hosts.drop(host, "", "" if fault == "partition" else None)


def run_traffic(hosts, folder, python, arguments, fault, faulty, servers):
    """Returns the calls of the other hosts, the time from which the fault holds, and the number of engines that hang."""
    start = time.monotonic() + CONNECT_S
    begins = start + OLDEST_S + HEALTHY_S
    engines = []
    for host in hosts.all:
        command = [
            python,
            "-B",
            Path(__file__).with_name("fault_traffic.py"),
            *arguments(host),
            start,
            begins + FAULT_S,
        ]
        with (folder / f"calls-{host}").open("w") as calls, (folder / f"errors-{host}").open("w") as errors:
            engines.append(subprocess.Popen([*hosts.enter(host), *map(str, command)], stdout=calls, stderr=errors))
    time.sleep(begins - time.monotonic())
    begin_fault(fault, hosts, faulty, [engines[faulty], *servers], folder)
    calls = []
    faulty_since = time.monotonic()
    unfinished = 0
    for host in set(hosts.all) - {faulty}:
        try:
            engines[host].wait(max(0, begins + FAULT_S + LAST_CALLS_S - time.monotonic()))
        except subprocess.TimeoutExpired:
            unfinished += 1
        errors = (folder / f"errors-{host}").read_text()
        assert "Traceback" not in errors, errors
        lines = (folder / f"calls-{host}").read_text().splitlines()
        calls += [json.loads(line) | {"host": host} for line in lines if line.startswith("{")]
    calls = [call for call in calls if call["at"] >= start + OLDEST_S]
    before = [call for call in calls if call["at"] + call["seconds"] < begins]
    during = [call for call in calls if call["at"] + call["seconds"] >= begins]
    report(before, during, faulty)
    if unfinished:
        print(f"; {unfinished} engines still wait {LAST_CALLS_S} s after the end", end="")
    return calls, faulty_since, unfinished


def check_service(calls, faulty_since, healthy):
    """No turn fails, and each healthy host makes progress that it cannot owe to the time before the fault."""
    failed = [call for call in calls if call["kind"] == "turn" and not call["result"]]
    assert not failed, f"{len(failed)} turns have failed, the first of them: {failed[0]}"
    # On a busy machine, an engine leaves out some of its prompts.
    sent = {call["name"] for call in calls if call["kind"] == "put"}
    first, *_, last = sorted(call["at"] for call in calls)
    for host in healthy:
        puts = [call["at"] for call in calls if (call["host"], call["kind"]) == (host, "put") and call["result"]]
        before = sum(at < faulty_since for at in puts) / (faulty_since - first)
        during = sum(at >= faulty_since for at in puts) / (last - faulty_since)
        print(f"; host {host} stored {before:.0f} -> {during:.0f} a second", end="")
        assert during > MIN_STORED * before, f"the fault holds up the puts of host {host}"
        own = [call for call in calls if call["host"] == host and call["at"] >= faulty_since]
        assert any(call["kind"] == "turn" for call in own), f"host {host} has completed no turn during the fault"
        new = [call for call in own if call["name"] in sent and call["at"] >= faulty_since + OLDEST_S]
        wanted = sum(call["kind"] == "lookup" for call in new)
        loaded = sum(call["kind"] == "get" and call["result"] == BLOCKS for call in new)
        print(f" and loaded {loaded} of {wanted} new prompts", end="")
        assert loaded > MIN_LOADED * wanted, f"host {host} has loaded {loaded} of {wanted} prompts of a healthy host"


def report(before, during, faulty):
    def milliseconds(calls, kind, share):
        times = sorted(call["seconds"] for call in calls if call["kind"] == kind)
        return f"{times[int(share * (len(times) - 1))] * 1e3:.1f}" if times else "none"

    def loaded(calls):
        return sum(call["kind"] == "get" and call["result"] == BLOCKS and call["source"] != faulty for call in calls)

    columns = {
        "lookup p99": ("lookup", 0.99),
        "get p99": ("get", 0.99),
        "longest get": ("get", 1),
        "longest turn": ("turn", 1),
    }
    times = [f"{name} {milliseconds(before, *what)} -> {milliseconds(during, *what)}" for name, what in columns.items()]
    turns = [call["result"] for call in during if call["kind"] == "turn"]
    print(", ".join(times), f"ms; prompts from healthy hosts {loaded(before)} -> {loaded(during)}", end="")
    print(f"; {turns.count(False)} of {len(turns)} turns failed", end="")


def of_kvkeep(places, fault, is_leader):
    hosts = Hosts(places[1], [0, 0, 0])
    faulty = 0 if is_leader else 2
    nodes = Nodes(hosts, *places)
    if fault == "full disk":
        shell(f"mkdir {faulty}; mount -t tmpfs -o size=1G,mode=700 disk {faulty}", cwd=nodes.folder)
    nodes.start_all(dram_mib=256, nvme_mib=1024)
    if fault == "full disk":
        # A new node refuses a tier that exceeds its disk.
        shell(f"mount -o remount,size=256M {faulty}", cwd=nodes.folder)
    assert [node["name"] for node in nodes.status(1)["nodes"] if node["session_log"] == "leader"] == ["host-0"]

    def arguments(host):
        return ["KVKeep", host, nodes.endpoint(host), nodes.token]

    servers = [nodes.processes[faulty]]
    calls, since, unfinished = run_traffic(hosts, nodes.folder, sys.executable, arguments, fault, faulty, servers)
    assert not unfinished, f"{unfinished} engines hang"
    check_service(calls, since, set(hosts.all) - {faulty})
    sessions = {call["name"]: call["blocks"] for call in calls if call["kind"] == "turn" and call["result"]}
    reader = KvKeep(1, nodes.endpoint(1), nodes.token)
    lost = []
    for name, blocks in sessions.items():
        with suppress(kvkeep.Error):
            reader.sessions.restore(name)
        if reader.get(keys_of(name, blocks)) < blocks:
            lost.append(name)
    print(f"; {len(lost)} of {len(sessions)} sessions lost")
    assert sessions and not lost, lost
    if fault == "full disk":
        shell(f"umount --lazy {faulty}", cwd=nodes.folder)


def of_mooncake(places, fault, is_leader, environment):
    """The first host has Mooncake's only master."""
    hosts = Hosts(places[1], [0, 0, 0])
    folder = places[1]
    program = next(environment.glob("lib/python*/site-packages/mooncake/mooncake_master"))
    flags = [f"--rpc_address={address(0)}", "--rpc_port=7070", "--metrics_host=127.0.0.1"]
    master = subprocess.Popen([*hosts.enter(0), program, *flags], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    time.sleep(CONNECT_S)

    def arguments(host):
        return ["Mooncake", host, f"{address(0)}:7070", ""]

    run_traffic(
        hosts, folder, environment / "bin/python", arguments, fault, 0 if is_leader else 2, [master] * is_leader
    )
