"""Writes the results of bench.py as a page with tables."""

from __future__ import annotations

import statistics
import textwrap
from itertools import groupby
from pathlib import Path

TARGETS = {1024: 1 / 10, 2048: 1 / 16, 4096: 1 / 28}
"""By tokens of the prompt: the highest ratio of restored to computed. Plain files on tmpfs reached it."""


def write(result: dict, page: Path) -> None:
    """Writes the page. It has only the parts that were measured."""
    m, v, model = result["machine"], result["versions"], result["model"]
    lines = [
        "# Benchmarks with engines",
        "",
        "`PROFILE=release tests/run --script tests/engines/bench.py` creates this page from [bench.json](bench.json).",
        "",
        f"vLLM {v['vllm']} on the CPU, torch {v['torch']}, kvkeep {v['kvkeep']}, {m['cpus']} CPUs ({m['cpu']}), {m['memory_gib']} GiB of memory, no GPU.",
        f"The model has {model['parameters_millions']} million random parameters, a KV cache of {model['kv_bytes_per_token'] // 1024} KiB per token, and",
        f"blocks of {model['tokens_per_block']} tokens. On a GPU, both computing and memory are faster, so these ratios do not apply there. Compare only",
        "values within one table, because the load of the machine changed between the tables (the JSON has the load averages).",
    ]
    for part, table in (
        ("ttft", _ttft),
        ("never_worse", _never_worse),
        ("decode", _decode),
        ("turns", _turns),
        ("documents", _documents),
        ("gone", _gone),
        ("black_hole", _black_hole),
        ("slow_disk", _slow_disk),
        ("holds", _holds),
        ("beside", _beside),
        ("busy_host", _busy_host),
        ("hints", _hints),
    ):
        if part in result:
            lines += ["", *table(result[part])]
    page.write_text("\n".join(_wrapped(lines)) + "\n")


def _wrapped(lines: list[str]) -> list[str]:
    """Fills the lines of each paragraph. Headings, lists and tables stay as they are."""
    out: list[str] = []
    for is_text, group in groupby(lines, lambda line: line[:1].isalnum() or line[:1] == "*"):
        out += textwrap.wrap(" ".join(group), 130, break_on_hyphens=False) if is_text else group
    return out


def _ttft(r: dict) -> list[str]:
    lines = [
        "## Time to first token, restored and computed",
        "",
        "Each prompt runs twice, and the engine's cache is dropped in between. The values are medians. *KVKeep's share* is the share of load and",
        "lookup in the time to first token.",
        "",
        "| prompt | restored tokens | computed ms | restored ms | restored / computed | target | load ms | lookup ms | KVKeep's share | same tokens |",
        "|---|---|---|---|---|---|---|---|---|---|",
    ]
    for row in r["rows"]:
        lines.append(
            f"| {row['prompt_tokens']} | {row['restored_tokens']} | {_median(row['cold_ms'])} | {_median(row['restored_ms'])} "
            f"| {row['ttft_restored_over_cold']:.3f} | {TARGETS[row['prompt_tokens']]:.3f} | {row['load_ms']} | {row['lookup_ms']} "
            f"| {100 * row['share_of_restored_in_our_code']:.0f} % | {'yes' if row['tokens_identical'] else 'NO'} |"
        )
    return lines


def _never_worse(r: dict) -> list[str]:
    return [
        "## New prompts",
        "",
        f"{r['pairs']} pairs of new prompts of {r['prompt_tokens']} tokens, without KVKeep and with it, in turn. KVKeep saves all of them. Target: at most 2 %",
        "slower.",
        "",
        "| | without KVKeep | with KVKeep | ratio | median of the pairs' ratios |",
        "|---|---|---|---|---|",
        f"| time to first token, median ms | {_median(r['ttft_ms']['plain'])} | {_median(r['ttft_ms']['store'])} "
        f"| {r['ttft_store_over_plain']:.3f} | {r['ttft_median_of_pairs']:.3f} |",
        f"| time to first token, mean ms | {_mean(r['ttft_ms']['plain'])} | {_mean(r['ttft_ms']['store'])} | {r['ttft_store_over_plain_mean']:.3f} | |",
        f"| tokens per second, 4 requests at once | {_median(r['tokens_per_s']['plain'])} | {_median(r['tokens_per_s']['store'])} "
        f"| {r['throughput_store_over_plain']:.3f} | {r['throughput_median_of_pairs']:.3f} |",
    ]


def _decode(r: dict) -> list[str]:
    lines = [
        "## Decoding",
        "",
        f"Milliseconds per token in {r['pairs']} pairs. *Saving*: four prompts decode at once, and each full block is saved. *Restoring*: one prompt",
        f"decodes while {r['restored_tokens']} tokens of twelve other prompts are loaded. The engine without KVKeep has these in its own cache. The ratio is",
        "the median of the pairs.",
        "",
        "| | without KVKeep | with KVKeep | ratio | target |",
        "|---|---|---|---|---|",
    ]
    for what, target in (("saving", 1.02), ("restoring", 1.03)):
        x = r[f"{what}_ms_per_token"]
        lines.append(
            f"| {what} | {statistics.median(x['plain']):.1f} | {statistics.median(x['store']):.1f} "
            f"| {r[f'{what}_store_over_plain']:.3f} | {target} |"
        )
    return lines


_LOST_HEAD = [
    "| kvkeepd | time to first token of 4 new prompts, ms | time to the first hit after its return (target 2 s) | steps of the scheduler "
    "| steps with more than 5 ms in the connector | lookups over 100 ms |",
    "|---|---|---|---|---|---|",
]


def _lost(how: str, x: dict) -> str:
    times = ", ".join(f"{t:.0f}" for t in x["ttft_ms"])
    waits = x["lookup_seconds_buckets"]
    late = max(waits.values(), default=0) - waits.get("0.1", 0)
    return (
        f"| {how} | {times} | {x['hits_again_within_s']} s | {x['scheduler_steps']:.0f} "
        f"| {x['scheduler_steps_over_5_ms']:.0f} | {late:.0f} |"
    )


def _gone(r: dict) -> list[str]:
    return ["## Stopped and killed servers", "", *_LOST_HEAD, *(_lost(how, r[how]) for how in ("stopped", "killed"))]


def _black_hole(r: dict) -> list[str]:
    return [
        "## Lost network",
        "",
        "The server is on TCP. At some time, the network drops all packets without an error.",
        "",
        *_LOST_HEAD,
        _lost("unreachable", r),
    ]


def _slow_disk(r: dict) -> list[str]:
    lines = [
        "## A slow disk",
        "",
        f"The disk is limited to {r['disk_bytes_per_s'] // 10**6} MB/s for reads and writes together. A *new* prompt is computed and saved. An *old* one is loaded from",
        "NVMe. The values are means of 3. Target for new prompts: 1.05 times the time without KVKeep.",
        "",
        "| prompt | without KVKeep ms | new ms | new / without | old ms | restored tokens | old / without |",
        "|---|---|---|---|---|---|---|",
    ]
    return lines + [
        f"| {x['prompt_tokens']} | {_mean(x['plain_ms'])} | {_mean(x['new_ms'])} | {x['new_over_plain_mean']:.3f} | {_mean(x['old_ms'])} "
        f"| {min(x['restored_tokens'])} | {x['old_over_plain_mean']:.3f} |"
        for x in r["rows"]
    ]


def _holds(r: dict) -> list[str]:
    p99 = r["hold_p99_at_most_s"]
    return [
        "## Blocks that are reused while they are saved",
        "",
        f"The worst case: durable saves to a disk with 200 MB/s, and an engine with memory for 8k tokens that computes {r['prompts']} prompts of 2k, two",
        f"at once. {r['holds']} steps of the engine needed blocks that were being saved, and 99 % of them waited at most "
        f"{0 if p99 is None else 1e3 * p99:.0f} ms (target 100 ms).",
        f"{r['saved_blocks']} blocks were saved, and the saves of {r['abandoned_blocks']} were cancelled.",
    ]


def _turns(r: dict) -> list[str]:
    tokens = 640 * r["conversations"]
    lines = [
        "## Conversations of ten turns",
        "",
        f"Each turn has 160 new tokens and 64 generated ones. The values are medians of {r['conversations']} conversations. The engine's cache is dropped",
        "between two turns. *Cache kept* is an engine that keeps its own cache, which is the lower bound: it computes only the new tokens.",
        "",
        f"Turn 10 takes {r['turn_10_over_turn_2']:.2f} times as long as turn 2 (target 1.3; {_list(r['turn_10_over_turn_2_each'])}), and "
        f"{r['turn_10_over_turn_2_kept']:.2f} times with the cache kept.",
        f"KVKeep takes {r['store_over_kept']:.2f} times as long as the kept cache. Both generated {'the same' if r['tokens_identical'] else 'OTHER'} {tokens} tokens.",
        "",
        "| turn | prompt | restored tokens | with KVKeep ms | cache kept ms | KVKeep / kept | without KVKeep ms |",
        "|---|---|---|---|---|---|---|",
    ]
    return lines + [
        f"| {x['turn']} | {x['prompt_tokens']} | {x['restored_tokens']} | {x['ttft_ms']} | {x['ttft_kept_ms']} | {x['store_over_kept']:.2f} "
        f"| {x['ttft_without_ms']} |"
        for x in r["rows"]
    ]


def _documents(r: dict) -> list[str]:
    four = r["four_sessions_ms"]
    return [
        "## Questions about a document",
        "",
        f"A document of {r['document_tokens']} tokens with {r['questions']} questions after a first one ({_mean(r['first_ms'])} ms). The engine's cache is dropped",
        "between two questions. Targets: a ratio of 0.20, and 1.30 times the throughput.",
        "",
        "| | computed | with KVKeep | ratio |",
        "|---|---|---|---|",
        f"| time to first token, mean ms | {_mean(r['cold_ms'])} | {_mean(r['asked_ms'])} | {r['mean_ttft_over_cold']:.3f} "
        f"(including the first question {r['mean_ttft_with_the_first_over_cold']:.3f}) |",
        f"| 4 sessions at once with documents of 4k tokens, median ms | {_median(four['plain'])} | {_median(four['store'])} "
        f"| throughput times {r['four_sessions_throughput_over_plain']:.2f} |",
    ]


def _beside(r: dict) -> list[str]:
    mib, tight, ample = 1 << 20, r["tight"], r["ample"]
    pieces = tight["pieces"]

    def between(key: str, unit: int = 1) -> str:
        least, most = (f(w[key] for w in pieces) // unit for f in (min, max))
        return str(least) if least == most else f"{least} to {most}"

    w = pieces[-1]
    source = "synthetic requests of coding agents" if w["source"].startswith("made up") else "requests of coding agents, shortened to 1/16"
    disk = ample["pieces"][0]["disk_bytes"] // mib
    return [
        "## Other stores for vLLM",
        "",
        f"{len(pieces)} pieces of a trace with {w['requests']} {source} ({'; '.join(w['source'] for w in pieces)}).",
        f"Prompts have {between('prompt_tokens_median')} tokens in the median, and at most {between('max_prompt_tokens')}. Each request generates 16 to 32 tokens,",
        f"and {w['at_once']} run at once. A piece has {between('sessions')} sessions and {between('unique_bytes', mib)} MiB of different KV cache. The engine has",
        f"{between('engine_bytes', mib)} MiB for its own cache, and each store {between('dram_bytes', mib)} MiB of DRAM and {between('disk_bytes', mib)} MiB of disk space.",
        f"The model `{r['model']}` has 8 KiB of KV cache per token. Each piece begins with an empty engine and an empty store.",
        "",
        *_subjects(tight),
        "",
        f"The last piece again, twice, with {disk} MiB of disk space, so that nothing is evicted:",
        "",
        *_subjects(ample),
        "",
        "- The index and the raft log of KVKeep use 78 MiB of disk space, independent of the blocks.",
        "- With *saved statistics*, the eviction policy begins with what it learned from earlier pieces.",
        "- (a) The `fs` tier has no limit and removes nothing, so it may use more disk space than the others. vLLM does not copy KV caches on",
        "  a CPU; [cpu_offload.py](../../tests/engines/cpu_offload.py) does.",
        "- (b) LMCache does not copy KV caches on a CPU either; [cpu_lmcache.py](../../tests/engines/cpu_lmcache.py) does. It uses direct I/O, so that the",
        "  page cache is no additional DRAM. Its default are chunks of 256 tokens.",
        "- *Same tokens* is the share of requests with the same output as without a store. Computing a prompt in other steps rounds differently,",
        "  and a model with random weights can then generate another token.",
        "- A run of 100 requests depends much on chance. [benchmarks.md](../../docs/benchmarks.md#eviction) compares the eviction policies with full traces.",
    ]


def _subjects(r: dict) -> list[str]:
    mib = 1 << 20
    lines = [
        "| | token hits | in each piece, % | first token p50 ms | p95 ms | mean ms | next token p50 ms | p99 ms | written to disk MiB | max. disk use MiB | CPU s | total s | same tokens |",
        "|---|---|---|---|---|---|---|---|---|---|---|---|---|",
    ]
    for subject in r["subjects"].values():
        x, ttft, gaps = (subject["all"], subject["all"]["ttft_ms"], subject["all"]["between_tokens_ms"])
        cells = [
            f"{100 * x['hit_share']:.1f} %",
            " / ".join(f"{100 * run['hit_share']:.1f}" for run in subject["runs"]),
            *(f"{ttft[k]:.0f}" for k in ("p50", "p95", "mean")),
            f"{gaps['p50']:.1f}",
            f"{gaps['p99']:.0f}",
            f"{x['disk_bytes_written'] / mib:.0f}",
            f"{x['disk_bytes_used'] / mib:.0f}",
            f"{x['cpu_seconds']:.0f}",
            f"{x['seconds']:.0f}",
            f"{100 * subject['tokens_identical_share']:.0f} %",
        ]
        lines.append(f"| {subject['what']} | {' | '.join(cells)} |")
    return lines


def _mean(values: list[float]) -> str:
    return f"{statistics.mean(values):.0f}"


def _list(values: list[float]) -> str:
    return ", ".join(f"{value:.2f}" for value in values)


def _median(values: list[float]) -> str:
    return f"{statistics.median(values):.0f}"


def _busy_host(r: dict) -> list[str]:
    lines = [
        "## Busy host",
        "",
        f"vLLM's own benchmark tools, while another process uses one processor. Rounds: {r['rounds']}. Each store has {r['dram_bytes'] >> 20} MiB of DRAM. *Hits* are",
        "the tokens from the engine's own cache and from the store. *Lost* lookups had no reply in time. Targets: less than 1 % lost, and at",
        "least as many hits as vLLM's own offloading (`native`).",
        "",
        *([*r["notes"], ""] if "notes" in r else []),
        "| tool | store | time to first token: mean, p50, p95 ms | next token p50 ms | hits: own + store | lookups | lost | failed loads | CPU s |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    for row in r["summary"]:
        ttft = row["ttft_ms"]
        lines.append(
            f"| {row['tool']} | {row['subject']} | {ttft['mean']}, {ttft['p50']}, {ttft['p95']} | {row['tpot_ms_p50']} "
            f"| {100 * row['own_hits']:.0f} + {100 * row['external_hits']:.0f} % | {row['lookups']:.0f} "
            f"| {row['lookups_late'] + row['lookups_unreachable']:.0f} | {row['loads_failed']:.0f} | {row['cpu_s']} |"
        )
    return lines


def _hints(r: dict) -> list[str]:
    lines = [
        "## Hints",
        "",
        f"Share of the input tokens that the connector finds, with and without [hints](hints.md). It replays the {r['requests']:,} requests of",
        f"agentic_coding with {r['blocks']:,} different blocks, without an engine. Each request says that it is the last one of its session, or when",
        f"the next one comes, wrong by a factor of up to {r['wrong_by']:g}. The server keeps the given share of the blocks. *Simulated* is the result",
        "of `kvkeep-bench policy` for the same requests and hints. Target: hints close 75 % of the gap to Belady's policy, which has the future.",
        "",
        "| capacity | without hints | with hints | Belady | gap closed | simulated with hints |",
        "|---|---|---|---|---|---|",
    ]
    for row in r["rows"]:
        found = [f"{100 * row[key]:.1f} %" for key in ("without_hints", "with_hints", "belady")]
        closed, simulated = f"{100 * row['gap_closed']:.0f} %", f"{100 * row['simulated_with_hints']:.1f} %"
        lines.append(f"| {row['capacity_pct']} % | {' | '.join(found)} | {closed} | {simulated} |")
    return lines
