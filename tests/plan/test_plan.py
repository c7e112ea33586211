"""The planner, checked by programs of others: its hit rates by kvcache-simulator, and its report by Chromium."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import zstandard
from playwright.sync_api import sync_playwright
from testbed import install, program

ROOT = Path(__file__).resolve().parents[2]
BENCH = program("kvkeep-bench")
BLOCK_BYTES = 512 * 131_072
"""A block of the traces, with Llama 3.1 8B."""


def output_of(*command) -> str:
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.mark.parametrize(("name", "unique_blocks"), [("mooncake_chat", 91_931), ("agentic_coding", 183_105)])
def test_lru_has_the_hit_rates_of_kvcache_simulator(name, unique_blocks, tmp_path):
    if not (folder := os.environ.get("KVKEEP_TRACES")):
        pytest.skip(f"set KVKEEP_TRACES to a folder with {name}.jsonl.zst (docs/getting-started/planning.md#public-traces)")
    trace = tmp_path / "trace.jsonl"
    with zstandard.open(ROOT / folder / f"{name}.jsonl.zst") as packed:
        trace.write_bytes(packed.read())
    # The simulator leaves out caches that are not full after half of the requests.
    blocks = [unique_blocks * percent // 100 for percent in (1, 2, 5, 10, 20, 40)]
    theirs = json.loads(
        output_of(
            *(sys.executable, "-m", "kvcache_sim", "run", "--trace", trace, "--block-size", 512, "--policies", "lru", "--format", "json"),
            *("--model", "llama-3.1-8b", "--kv-precision", "bf16_fp16"),
            *("--budgets-gib", ",".join(str(count * BLOCK_BYTES / 2**30) for count in blocks)),
        )
    )
    expected = {point["cacheBlocks"]: point["results"]["lru"]["hitRate"] for point in theirs["points"]}
    # A node has the same number of blocks in 90 % of its DRAM, with 256 bytes more for each. Both programs count the second half.
    sizes = ",".join(str(round((count + 0.5) * (BLOCK_BYTES + 256) / 0.9)) for count in blocks)
    settings = ["engines=1", "engine.cache=0", "engine.block=512", "nvme=0", "warmup=50%"]
    # Unlike an engine, the simulator also stores the partly filled last block of a prompt.
    settings.append("model.stored_ratio=1")
    ours = json.loads(
        output_of(
            *(BENCH, "plan", "--trace", trace, "--model", "llama-3.1-8b", "--policy", "lru", "--sweep", f"dram={sizes}", "--json", "-"),
            *(f"--set={setting}" for setting in settings),
        )
    )
    differences = {count: (setup["hit_rate"] - expected[count]) * 100 for count, setup in zip(blocks, ours["search"], strict=True)}
    print(f"\n{name}: difference in points by blocks:", {count: round(points, 3) for count, points in differences.items()})
    assert max(map(abs, differences.values())) <= 0.5


@pytest.fixture(scope="module")
def report(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("report")
    # The name of a file is a text of the user in the report.
    workload = shutil.copy(ROOT / "planner/workloads/chat.toml", folder / "<img src=x onerror=fail()>.toml")
    output_of(BENCH, "plan", "--workload", workload, "--limit", 2000, "--model", "llama-3.3-70b", "--report", folder / "plan.html")
    return folder / "plan.html"


@pytest.mark.parametrize("width", [1280, 360])
def test_the_report_fits_the_screen_needs_no_network_and_is_interactive(report, width):
    install(chromium="chromium")
    with sync_playwright() as playwright:
        flags = ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags).new_page(viewport={"width": width, "height": 800})
        requests, errors = [], []
        page.on("request", lambda request: requests.append(request.url))
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda message: errors.append(message.text))
        page.goto(report.as_uri())
        assert "KVKeep" in page.inner_text("h1") and "vLLM offloading" in page.inner_text("table")
        assert "<img src=x" in page.inner_text("dl")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        page.screenshot(path=ROOT / f"target/plan-{width}.png", full_page=True)

        assert page.locator(".plot svg:visible").count() == 3
        page.hover("#plot-ttft svg:visible")
        assert "% within" in page.inner_text("#plot-ttft output")
        page.select_option("#plot-search select", index=1)
        assert page.get_attribute("#plot-search svg:visible", "aria-label").startswith("tokens from a cache")
        assert page.evaluate("[...document.links].filter((link) => !document.getElementById(link.hash.slice(1))).length") == 0
        page.click('a.number[href="#saving"]')
        assert "= gpu_cost_saved - cost.store" in page.inner_text("tr:has(#saving)")
        assert (requests, errors) == ([report.as_uri()], [])
