"""Turns the records of the steps into the verdict and the archive."""

import contextlib
import dataclasses
import io
import json
import tarfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

from .. import _native
from .job import TEST_DRIVER, Result
from .steps import STEPS

WORDS = {"ok": "ok", "failed": "FAILED", "skipped": "SKIPPED"}
_FOLDER = "kvkeep-check"
_CAPTIONS = {
    "Page-locking": "One GPU locks and unlocks a whole arena. The model launches each kernel by itself, so it waits "
    "for the driver more often than an engine with CUDA graphs. KVKeep assumes 0.1 s for each GB.",
    "Tokens": "After a restart, vLLM must load as many tokens as its own cache held, and generate the same ones. "
    "With a full cache, every answer must also equal that of vLLM alone, in its own layout.",
    "All GPUs": "Each GPU has a process, and all use one server. The speeds are the sums over all GPUs.",
    "Each GPU": "The speed of each GPU's loads, while the others idle and while they load too.",
    "Network": "Medians. A get includes the lookup, the checksums and the copy into the client's memory.",
    "Limits": "PyTorch's copies between pinned host memory and the GPU, and direct reads of a file by 8 threads.",
    "Blocks": "Medians for blocks of 2 MiB. The CPU time is that of server and client together. Direct loads from "
    "DRAM should reach 0.85 of the link, and loads from NVMe 0.9 of the slower of disk and link.",
    "Layouts": "Medians for the same blocks, whose layers lie in the GPU's memory in different ways.",
    "Tier in GPU memory": "The median time of one load. From GPU memory, 1 GiB should take about 4 ms.",
    "Calls": "*At once* is one load of many chunks, and *in turns* loads them one after the other. A load from a "
    "suspended server should miss after 100 ms, and a fence should take less than 1 ms of CPU time.",
    "Time to first token": "A model with random weights computes a whole prompt, or only its last 64 tokens after the "
    "others were restored from KVKeep, or kept in GPU memory. Restoring should cost at most 1.3 x bytes / link.",
    "Decoding beside transfers": "The steps of one sequence. Saves should add at most 2 % to the median.",
}


def worst(results: Iterable[Result]) -> Result:
    order: list[Result] = ["ok", "skipped", "failed"]
    return max(results, key=order.index)


@dataclasses.dataclass
class Outcome:
    """What one step has found."""

    step: str
    seconds: float
    trials: list[dict[str, Any]]
    tables: dict[str, list[dict[str, Any]]]

    @classmethod
    def read(cls, step: str, records: Path, seconds: float, unfinished: tuple[Result, str]) -> Self:
        """A step ends with a trial of its own name. Without that, it gets the result and reason of `unfinished`."""
        trials = []
        tables = defaultdict(list)
        for line in records.read_text().splitlines():
            # A killed step can leave half of its last line.
            with contextlib.suppress(ValueError):
                found = json.loads(line)
                if "trial" in found:
                    trials.append(found)
                else:
                    tables[found["table"]].append(found["values"])
        if not trials or trials[-1]["trial"] != step:
            trials.append({"trial": step, "result": unfinished[0], "reason": unfinished[1]})
        elif len(trials) > 1 and trials[-1]["result"] == "ok":
            # It says only that the step has reached its end.
            trials.pop()
        return cls(step, round(seconds, 1), trials, dict(tables))

    @property
    def result(self) -> Result:
        return worst(trial["result"] for trial in self.trials)

    def problems(self) -> list[str]:
        others = (trial for trial in self.trials if trial["result"] != "ok")
        return [f"{WORDS[trial['result']]} {trial['trial']}: {trial['reason']}" for trial in others]


def verdict(outcomes: Sequence[Outcome]) -> list[str]:
    results = [trial["result"] for outcome in outcomes for trial in outcome.trials]
    word = {"ok": "PASSED", "failed": "FAILED", "skipped": "INCOMPLETE"}[worst(results)]
    counts = f"{results.count('ok')} passed, {results.count('failed')} failed and {results.count('skipped')} skipped"
    lines = [f"{word}: {counts}. Speeds do not affect this verdict."]
    chosen = {outcome.step for outcome in outcomes}
    if others := [step.name for step in STEPS if step.name not in chosen]:
        lines.append(f"Steps that were left out: {', '.join(others)}.")
    if TEST_DRIVER:
        lines.append("The GPUs were simulated, so the times say nothing about real ones.")
    return lines


def _table(rows: Sequence[dict[str, Any]]) -> str:
    names = list(dict.fromkeys(name for row in rows for name in row))
    lines: list[Sequence[object]] = [names, ["---"] * len(names), *([row.get(name) for name in names] for row in rows)]
    return "\n".join(f"| {' | '.join(map(_cell, line))} |" for line in lines)


def _cell(value: object) -> str:
    return "" if value is None else _native._printable(str(value)).replace("|", r"\|")


def _paragraphs(outcomes: Sequence[Outcome]) -> Iterator[str]:
    yield "# KVKeep's check of a machine"
    yield from verdict(outcomes)
    yield _table([{"step": each.step, "result": WORDS[each.result], "seconds": each.seconds} for each in outcomes])
    if problems := [f"- {each.step}: {_native._printable(line)}" for each in outcomes for line in each.problems()]:
        yield "\n".join(problems)
    for outcome in outcomes:
        yield f"## {outcome.step}"
        yield _table([trial | {"result": WORDS[trial["result"]]} for trial in outcome.trials])
        for title, rows in outcome.tables.items():
            yield f"**{title}.** {_CAPTIONS.get(title, '')}".rstrip()
            yield _table(rows)


def write_archive(path: str, outcomes: Sequence[Outcome], logs: Path) -> None:
    results = {
        "version": _native.__version__,
        "result": worst(outcome.result for outcome in outcomes),
        "simulated": bool(TEST_DRIVER),
        "steps": [dataclasses.asdict(outcome) | {"result": outcome.result} for outcome in outcomes],
    }
    texts = {"report.md": "\n\n".join(_paragraphs(outcomes)), "results.json": json.dumps(results, indent=1)}
    with tarfile.open(path, "w:gz", compresslevel=6) as archive:
        for name, text in texts.items():
            content = f"{text}\n".encode(errors="replace")
            entry = tarfile.TarInfo(f"{_FOLDER}/{name}")
            entry.size = len(content)
            entry.mtime = int(time.time())
            archive.addfile(entry, io.BytesIO(content))
        archive.add(logs, f"{_FOLDER}/logs", filter=_without_owner)


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry
