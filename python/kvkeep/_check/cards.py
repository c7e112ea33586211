"""The step `network`, which runs `kvkeep bench network` and judges its report."""

import contextlib
import json
import subprocess
from pathlib import Path
from typing import Any

from .._serve import has_flag
from .job import CheckError, job, log_file, record, row, speed
from .programs import last_line, program

_RDMA = "get over RDMA"


def _active_cards() -> list[str]:
    active = set()
    for state in Path("/sys/class/infiniband").glob("*/ports/*/state"):
        with contextlib.suppress(OSError):
            if state.read_text().split()[-1] == "ACTIVE":
                active.add(state.parents[2].name)
    return sorted(active)


def network() -> None:
    host, *flags = job().arguments
    if not has_flag(flags, "--rdma-devices"):
        if cards := _active_cards():
            flags.append(f"--rdma-devices={','.join(cards)}")
        else:
            record(_RDMA, "skipped", "/sys/class/infiniband has no active card")
    if not has_flag(flags, "--rounds", "--pairs"):
        flags.append("--rounds=5")
    figures = log_file("bench.json")
    log = log_file("bench.log")
    with log.open("w") as output:
        # The flags stay out of the logs, because --remote can contain a password.
        command = [program("kvkeep-bench"), "network", f"--json={figures}", *flags, "--", host]
        code = subprocess.run(command, stdout=output, stderr=output, check=False).returncode
    if figures.exists():
        judge(json.loads(figures.read_text()))
    if code or not figures.exists():
        errors = (line for line in log.read_text(errors="replace").splitlines() if line.startswith("error: "))
        raise CheckError(next(errors, None) or last_line(log))


def judge(report: dict[str, Any]) -> None:
    for case in report["cases"]:
        name = case["name"]
        medians = case["medians"]
        if reason := report["skipped"].get(name):
            # The tools for comparison need not be installed.
            record(name, "failed" if name.startswith("get") else "skipped", reason)
        elif name == _RDMA and (share := min(sample["rdma_pct"] for sample in case["samples"])) < 100:
            record(name, "failed", f"TCP took over {100 - share:.3g} % of the bytes of a round")
        else:
            record(name, "ok")
            costs = {f"CPU s/GB of the {side}": medians.get(f"{side}_cpu_s_per_gb") for side in ("reader", "holder")}
            rounded = {title: round(cost, 3) for title, cost in costs.items() if cost is not None}
            row("Network", case=name, speed=speed(1e9 * medians["gb_per_s"]), **rounded)
    for card in report.get("cards", []):
        errors = ", ".join(f"{counter} +{count}" for counter, count in card["errors"].items() if count)
        row("Cards", host=card["host"], card=card["name"], **card["hardware"], errors=errors or "none")
        if card["problem"]:
            record(f"{card['name']} on {card['host']} host", "failed", card["problem"])
