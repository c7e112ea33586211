"""Runs the commands that print JSON against a cluster with an archive and encryption, and collects what they print."""

import json
import re
import secrets
import shlex
import socket
import urllib.request
from collections import defaultdict
from pathlib import Path

from build import TIMEOUT_SECONDS, Build, run
from gateway_tour import GatewayTour
from servers import Host, wait_until

WORKLOAD = """\
hours = 1
conversations_per_hour = 40
turns = 3
first_tokens = 1500
added_tokens = 600
pause_seconds = 1
"""
# Commands of kvkeepctl, in an order in which each has something to show.
COMMANDS = """\
status
doctor
namespace list
namespace show model
block list -n model
block show -n model text:chat-1
explain -n model text:chat-1
explain -n model text:absent
explain --request request-1
events -n model
events -n model --follow --snapshot --limit 1
tier list
tier show dram
tier show nvme
codec stats
codec probe -n model text:chat-1 --near-row-values 64
tenant set-quota default --dram 64MiB --nvme 128MiB
tenant list
tenant show default
scrub
fsck
cluster status
node list
node show 1
encryption status
encryption rotate
archive status
archive list
archive fsck
session list
session show -n model chat
session tokens -n model chat
session list --active
session explain -n model chat
session restore -n model chat
session export -n model chat chat.tar --key-file key
encryption rotate-file chat.tar --key-file key
session import -n model chat.tar --id copy --key-file key
session fork -n model chat fork --at 2
session truncate -n model fork 1
session pin -n model fork
session unpin -n model fork
session hint -n model fork --due-in-s 5
session close -n model fork
session delete -n model fork --dry-run
session delete -n model fork --yes
archive restore chat --as restored
archive prune --dry-run
archive prune
archive accept-loss --all --dry-run
archive accept-loss --all --yes
archive take-over --dry-run
archive take-over --yes
backup create backup --key-file key
backup restore backup --key-file key --allow-non-empty
token create team --file tokens
token create other --file tokens
token list --file tokens
token hash --file tokens
node drain 2 --cancel
node confirm-clock --dry-run
node confirm-clock --yes
node show b
"""
# These follow the gateway's tour, which needs what they destroy.
LAST_COMMANDS = """\
namespace drop-blocks model --dry-run
namespace drop-blocks model --yes
namespace remove model --dry-run --force
namespace remove model --yes --force
encryption delete-keys default --dry-run
encryption delete-keys default --yes
node remove b --dry-run --force
node remove b --yes --force
node restore b
"""


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def fetch(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=TIMEOUT_SECONDS) as reply:
        return reply.read().decode()


class Tour:
    """`printed` has the JSON documents of each command, `scraped` the reply of /metrics, `planner_names` `plan --list`."""

    def __init__(self, build: Build):
        self.printed: dict[str, list] = defaultdict(list)
        self.programs = build.programs
        with Host(build) as self.host:
            self.folder = self.host.folder
            self.ctl_command = [self.programs / "kvkeepctl", "--json", "--timeout-ms=60000"]
            self.endpoint = f"unix:{self.host.socket('a')}"
            self.planner()
            self.agent()
            self.cluster()

    def ctl(self, line: str, codes: tuple[int, ...] = (0,)) -> dict:
        """Runs a command of kvkeepctl. Returns its last document."""
        done = run(*self.ctl_command, *shlex.split(line), codes=codes, cwd=self.folder, KVKEEP_ENDPOINT=self.endpoint)
        documents = [json.loads(text) for text in (done.stdout or done.stderr).splitlines()]
        self.printed[f"kvkeepctl {line}"] = documents
        return documents[-1]

    def bench(self, command: str, *flags: object) -> None:
        report = self.folder / f"{command}.json"
        run(self.programs / "kvkeep-bench", *command.split(), *flags, "--json", report, cwd=self.folder)
        self.printed[f"kvkeep-bench {command}"].append(json.loads(report.read_text()))

    def planner(self) -> None:
        (self.folder / "chat.toml").write_text(WORKLOAD)
        workload = ["--workload=chat.toml", "--model=qwen3-0.6b", "--set=nvme=256G"]
        self.bench("plan", *workload, "--sweep=dram=1G,2G", "--min-hit-rate=1%", "--max-ttft-p95=10s")
        self.bench("plan --users 20", *workload)
        self.bench("plan-archive", "--model=qwen3-0.6b", "--users=1M")
        self.bench("plan-conversations", "--model=qwen3-0.6b", "--users=1M")
        self.planner_names = run(self.programs / "kvkeep-bench", "plan", "--list").stdout
        node = [f"--kvkeepd={self.programs / 'kvkeepd'}", "--data-dir=validate", "--part-bytes=4KiB"]
        self.bench("validate", *workload, *node, "--set=dram=256G", "--limit=8", "--speed=10000")

    def agent(self) -> None:
        for command in ("probe", "selftest --operations 20"):
            words = [self.programs / "kvkeep-agent", "--json", *command.split()]
            done = run(*words, LD_PRELOAD=self.programs / "libfake_cuda.so")
            self.printed[f"kvkeep-agent {command}"].append(json.loads(done.stdout))

    def secret(self, name: str) -> Path:
        (file := self.folder / name).touch(0o600)
        file.write_text(secrets.token_hex(32))
        return file

    def cluster(self) -> None:
        (self.folder / "kvkeep.toml").write_text("archive.delay_ms = 0\narchive.list_interval_ms = 1000\n")
        (archive := self.folder / "archive").mkdir()
        common = ["--config=kvkeep.toml", f"--archive={archive}", f"--key-file={self.secret('key')}"]
        common += [f"--node-secret={self.secret('secret')}"]
        first = free_address()
        metrics = free_address()
        self.host.node("a", *common, f"--nodes-listen={first}", f"--metrics-listen={metrics}", "--plan=plan.json")
        self.host.node("b", *common, f"--nodes-listen={free_address()}", f"--join={first}", "--node-name=b")
        self.host.engine("sessions", "a")
        self.ctl("lease list")
        wait_until(lambda: self.ctl("archive list")["archived_sessions"], "the session in the archive")
        for line in COMMANDS.splitlines():
            # These exit with 1 if the machine is unfit, or if a node is slow to answer.
            self.ctl(line, codes=(0, 1) if line in ("doctor", "cluster status") else (0,))
        self.ctl("session show -n model absent", codes=(1,))
        token = self.printed["kvkeepctl token list --file tokens"][0]["tokens"][0]["id"]
        self.ctl(f"token remove {token} --file tokens")
        self.printed["kvkeepctl token remove"] = self.printed.pop(f"kvkeepctl token remove {token} --file tokens")
        for line in ("top", "console --listen 127.0.0.1:0"):
            found = self.host.start(*self.ctl_command, *line.split(), ready=r".*\n", KVKEEP_ENDPOINT=self.endpoint)
            self.printed[f"kvkeepctl {line}"].append(document := json.loads(found[0]))
        assert re.match(r"<!doctype html", fetch(document["url"]), re.IGNORECASE)
        # The server publishes its gauges at intervals.
        wait_until(lambda: "kvkeep_tenant_quota_bytes{" in fetch(f"http://{metrics}/metrics"), "the metrics of a quota")
        self.scraped = fetch(f"http://{metrics}/metrics")
        self.bench("replay", f"--endpoint={self.endpoint}", "--sessions=4", "--part-bytes=4KiB", "--deadline-ms=60000")
        gateways = GatewayTour(
            self.host, self.endpoint, self.printed["kvkeepctl token create other --file tokens"][0]["token"]
        )
        self.printed |= gateways.replies
        for line in LAST_COMMANDS.splitlines():
            self.ctl(line)
