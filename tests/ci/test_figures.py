"""The published tables and the chart are those of bench/results, and `make bench` keeps each column to one commit."""

import json
import re
import shutil
import subprocess
from statistics import median
from xml.etree import ElementTree

import pytest
from figures import chart, cli, host, measured, pages, parts, results, simulated, tables
from figures.curves import Spread
from testbed import ROOT


def test_the_pages_show_the_result_files():
    for file, page in pages.expected(ROOT).items():
        assert file.read_text() == page, f"`make figures` rewrites {file.name}"


def test_the_readme_shows_the_current_chart():
    assert f"]({results.CHART})" in (ROOT / "README.md").read_text()
    assert (ROOT / results.CHART).read_text() == simulated.chart(recorded()), "`make figures` draws the chart"


def test_the_readme_names_no_commit_and_only_sums_up_the_simulation():
    readme = (ROOT / "README.md").read_text()
    assert not re.findall(r"\b[0-9a-f]{8,}\b", readme)
    assert {name for name in pages.MARKED.findall(readme) if name.startswith("simulated")} == {"simulated-gain"}


def recorded():
    return results.read(results.path(ROOT, results.SIMULATED))


def bars(svg):
    """Returns the width of each bar by its title."""
    shapes = ElementTree.fromstring(svg).findall("{*}rect[{*}title]")
    return {shape[0].text: float(shape.get("width")) for shape in shapes if shape[0].text.endswith(" ms")}


def test_the_chart_has_every_workload_of_the_run_in_bf16():
    result = recorded()
    svg = simulated.chart(result)
    curves = [curve for model in result["models"] for curve in model["curves"]]
    stores = [curve["store"] for curve in curves if curve["seed"] == 1 and "fp8" not in curve["trace"]]
    drawn = [re.search(r", ([^,]+): ", title)[1] for title in bars(svg)]
    assert drawn.count("KVKeep") == drawn.count("no store") == stores.count("KVKeep")
    assert re.search(r"<text[^>]*>Simulated ", svg)


@pytest.fixture
def small_run():
    def series(trace, store, settings, *seeds):
        """Each seed has the first token at the lighter load, and the throughput at both."""
        for seed, (wait, *rates) in enumerate(seeds, 1):
            figures = {"requests_per_s": rates, "mean_ms": [wait, 999], "p90_ms": [999, 999], "hits": 0, "moved": []}
            size = int(trace == "chat")
            yield {"trace": trace, "working_set": size, "store": store, "settings": settings, "seed": seed} | figures

    curves = [
        *series("chat", "KVKeep", "", (10, 2, 6), (30, 2, 4)),
        *series("chat", "no store", "", (100, 1, 2), (100, 1, 2)),
        *series("chat", "vLLM's offloading", "a=1", (50, 5, 1), (50, 5, 1)),
        *series("chat", "vLLM's offloading", "dropped", (60, 1, 1)),
        *series("chat", "LMCache", "b=1", (20, 1, 3), (20, 1, 3)),
        *series("chat", "free transfers", "", (5, 2, 8), (5, 2, 8)),
        *series("no reuse", "KVKeep", "", (200, 1, 1), (200, 1, 1)),
        *series("no reuse", "no store", "", (100, 2, 2), (100, 2, 2)),
    ]
    origin = recorded()
    return origin | {"models": [{"name": "A & B", "setup": "", "targets": [], "clients": [2, 4], "curves": curves}]}


def test_bars_are_proportional_to_the_mean_of_the_seeds_and_whiskers_to_their_range(small_run):
    svg = simulated.chart(small_run)
    widths = bars(svg)
    full = widths["A & B, chat, 1 x DRAM, no store: 100 (100 to 100) ms"]
    assert widths["A & B, chat, 1 x DRAM, KVKeep: 20 (10 to 30) ms"] == pytest.approx(0.2 * full, abs=0.2)
    assert widths["A & B, chat, 1 x DRAM, best peer: 20 (20 to 20) ms"] == pytest.approx(0.2 * full, abs=0.2)
    assert widths["A & B, no reuse, KVKeep: 200 (200 to 200) ms"] == pytest.approx(2 * full, abs=0.2)
    whiskers = [float(end) - float(start) for start, end in re.findall(r'd="M([\d.]+) [^"]*H([\d.]+)', svg)]
    assert whiskers == pytest.approx([0, 0, 0.2 * full, 0, 0], abs=0.2)


def test_an_outlier_is_cut_with_its_figure_and_leaves_the_bars_as_long_as_they_were():
    def drawn(most):
        rows = {"steady": {"KVKeep": Spread([0.4, 0.5, 1.9])}, "erratic": {"KVKeep": Spread([0.9, 1, most])}}
        return chart.Chart("", "", "ms", {"KVKeep": chart.BLUE}, [chart.Panel("", rows)], 1, median).svg()

    assert list(bars(drawn(16)).values()) == list(bars(drawn(1.1)).values())
    arrow, figure = ElementTree.fromstring(drawn(16)).findall("*[@class='cut']")
    assert float(re.search(r"H([\d.]+)", arrow.get("d"))[1]) == chart.WIDTH - chart.PANEL_GAP
    assert figure.text == "16.0"
    assert 'class="cut"' not in drawn(2)


def test_the_gain_names_the_worst_seed(small_run):
    texts = simulated.texts(small_run)
    no_store, peer = texts["simulated-gain"].splitlines()[2:]
    assert no_store == "| no store | +100 % to +200 % | -90 % to -70 % |"
    assert peer.endswith("| -20 % to +20 % | -50 % to +50 % |")
    assert texts["simulated-no-store"].splitlines()[2:] == [
        "| A & B | chat, 1 x DRAM | **+150 % (+100 % to +200 %)**: 5.00 against 2.00 | **-80 % (-90 % to -70 %)**: 20 against 100 |",
        "| A & B | no reuse | **-50 % (-50 % to -50 %)**: 1.00 against 2.00 | **+100 % (+100 % to +100 %)**: 200 against 100 |",
    ]


def test_each_figure_is_compared_with_the_peer_and_load_that_are_best_for_it(small_run):
    texts = simulated.texts(small_run)
    assert texts["simulated-peers"].splitlines()[2].strip("| ").split(" | ")[2:] == [
        "**0 % (-20 % to +20 %)**: 5.00 against 5.00 of vLLM's offloading",
        "**0 % (-50 % to +50 %)**: 20 against 20 of LMCache",
        "0.62 (0.50 to 0.75)",
    ]
    assert "`dropped` | 1 |" in texts["simulated-run"]


def test_the_host_shows_losses_beside_leads_and_compares_each_seed_with_its_own():
    def row(name, ours, peer):
        entries = {"ours": ours, "peer": peer}
        figures = {
            side: {"store": side, "requests_per_s": rates, "p90_ms": [100 * rate for rate in rates]}
            for side, rates in entries.items()
        }
        return {"name": name, "planned": [1.1 * rate for rate in ours]} | figures

    rows = [row("lead", [3, 8], [2, 4]), row("loss", [1, 1], [2, 2])]
    assert host.summary(rows).splitlines()[2:] == [
        "| lead | peer | **1.75 (1.50 to 2.00)**: 5.5 against 3.0 | **1.75 (1.50 to 2.00)**: 550 against 300 | +10 % (+10 % to +10 %) |",
        "| loss | peer | **0.50 (0.50 to 0.50)**: 1.0 against 2.0 | **0.50 (0.50 to 0.50)**: 100 against 200 | +10 % (+10 % to +10 %) |",
    ]
    assert "Throughput: more is better, loss, KVKeep: 0.50 " in host.chart({"rows": rows})
    assert "](docs/images/host.svg)" in (ROOT / "README.md").read_text()


def test_all_columns_show_the_same_commit():
    commits = {results.name_of(run): run["commit"] for run in results.measured(ROOT)}
    assert len(set(commits.values())) == 1, f"delete the older runs in {results.FOLDER}, and run `make figures`"


@pytest.mark.parametrize("rows", measured.CAPTIONS)
def test_a_chart_precedes_its_table_and_shows_the_figures_of_every_row(rows):
    name = tables.marker(rows)
    assert f"](images/{name}.svg)\n\n<!-- generated: {name} -->" in (ROOT / "docs/benchmarks.md").read_text()
    for run in results.measured(ROOT):
        svg = ElementTree.fromstring(measured.charts(run)[name])
        values = svg.findall("{*}text[@class='value']")
        drawn = [text.text for text in sorted(values, key=lambda text: (float(text.get("y")), float(text.get("x"))))]
        cells = [re.split(r" \(|;", row.cell(run))[0].strip("*") for row in rows() if row.applies(run)]
        assert " / ".join(drawn) == " / ".join(cells)


def test_a_color_means_the_same_in_every_chart():
    meanings = {
        chart.ORANGE: r"Mooncake|Redis|best peer|lru",
        chart.GREY: r"memcpy|minimal server|no store|belady",
    }
    seen = set()
    for file, svg in pages.expected(ROOT).items():
        if file.suffix != ".svg":
            continue
        for shape in ElementTree.fromstring(svg).findall("{*}rect[{*}title]"):
            subject, is_bar, _ = shape[0].text.rpartition(": ")
            if is_bar:
                color = next((color for color, names in meanings.items() if re.search(names, subject)), chart.BLUE)
                assert shape.get("fill") == color, f"{file.name}: {subject}"
                seen.add(color)
    assert seen == {chart.BLUE, chart.ORANGE, chart.GREY}


def test_the_row_for_avx2_appears_only_beside_a_codec_with_avx512():
    def run(*isas):
        figures = {"ratio": [2], "encode_over_memcpy": [1], "decode_over_memcpy": [1], "attention_error": [0]}
        samples = {f"bf16x3 {isa}": figures for isa in isas}
        return recorded() | {"parts": {"codecs": {"samples": samples}}}

    old = run("avx2")
    new = run("avx2", "avx512")
    assert "AVX2" not in tables.texts([old], old)["codecs"] + measured.charts(old)["codecs"]
    assert "with only AVX2 | does not apply | 2.00 / 1.00 / 1.00 |" in tables.texts([old, new], new)["codecs"]
    assert "with only AVX2" in measured.charts(new)["codecs"]


def test_every_part_is_published_and_every_row_is_measured():
    assert {row.part for rows in tables.TABLES for row in rows()} == {part.name for part in parts.PARTS}


class Checkout:
    """The real pages in a repository of their own, with two parts whose commands copy a prepared output."""

    def __init__(self, root):
        self.root = root
        simulations = [f"{results.FOLDER}/{name}.json" for name in (results.SIMULATED, results.HOST)]
        for name in (*pages.PAGES, results.CHART, *simulations, "Makefile"):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, root / name)
        pages.rewrite(root)
        self.git("init")
        self.git("add", ".")
        self.commit()

    def git(self, *words):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *settings, *words], cwd=self.root, text=True)

    def commit(self):
        self.git("commit", "--allow-empty", "-am", "Change")

    def bench(self, *flags, **outputs):
        """Each output has the GB/s of each store in each pair. A part without one fails."""
        chosen = []
        for name in ("vLLM", "SGLang"):
            stores = {
                store: [{"gb_per_s": speed, "miss_percent": 3 * (speed == 9)} for speed in speeds]
                for store, speeds in outputs.get(name, {}).items()
            }
            (self.root / name).write_text(json.dumps({name: stores}))
            chosen.append(parts.Part(f"full-{name}", f"sh -c 'cp {name} $1'" if stores else "false", parts.pairs))
        return cli.main(flags, self.root, chosen)

    def cells(self, name):
        return self.row("docs/benchmarks.md", f"{name}'s interface")

    def row(self, page, label):
        lines = (self.root / page).read_text().splitlines()
        [row] = [line for line in lines if line.startswith(f"| {label}")]
        return row.strip("| ").split(" | ")[1:]

    def ratios(self):
        return [[cell.split(" (")[0] for cell in self.cells(name)] for name in ("vLLM", "SGLang")]


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def times(ratio):
    return {"KVKeep": [ratio], "fs": [1]}


def test_a_cell_has_the_median_of_the_pairs_with_the_fastest_peer_and_all_misses(checkout):
    assert checkout.bench(vLLM=times(1), SGLang={"KVKeep": [1, 4, 9], "a": [1, 1, 7], "b": [2, 8, 3]}) == 0
    assert checkout.cells("SGLang") == ["**0.50** (0.50 to 3.00) at 4.0 GB/s; 1.0 % misses, `b` 0.0 %"]
    assert checkout.row("README.md", "SGLang") == ["**0.50** times that of `b`", "1.0 % against 0.0 %"]


def test_the_readme_quotes_the_processor_of_the_simulation_or_else_the_newest_run(checkout, monkeypatch):
    def quoted(processor, date, ratio):
        monkeypatch.setattr(results, "processor", lambda: processor)
        monkeypatch.setattr(results.time, "strftime", lambda _: date)
        checkout.bench(vLLM=times(ratio), SGLang=times(ratio))
        [named] = re.findall(r"^Processor: (.*)\.$", (checkout.root / "README.md").read_text(), re.MULTILINE)
        return named, checkout.row("README.md", "vLLM")[0].split()[0]

    simulating = recorded()["processor"]
    assert quoted("A", "2027-01-01", 3) == ("A", "**3.00**")
    assert quoted("B", "2027-01-02", 2) == ("B", "**2.00**")
    assert quoted(simulating, "2027-01-03", 1) == (simulating, "**1.00**")
    assert quoted("A", "2027-01-04", 4) == (simulating, "**1.00**")


def test_a_new_simulation_redraws_the_chart_and_does_not_block_the_next_run(checkout, small_run):
    pages.publish(checkout.root, results.SIMULATED, small_run)
    assert (checkout.root / results.CHART).read_text() == simulated.chart(small_run)
    assert checkout.bench(vLLM=times(2), SGLang=times(2)) == 0


def test_a_run_continues_after_a_failure_and_the_next_one_starts_anew(checkout):
    assert checkout.bench(SGLang=times(2)) == 1
    assert checkout.ratios() == [["not measured"], ["**2.00**"]]
    assert checkout.bench(vLLM=times(3), SGLang=times(3)) == 0
    assert checkout.ratios() == [["**3.00**"], ["**2.00**"]]
    assert checkout.bench(vLLM=times(4), SGLang=times(4)) == 0
    assert checkout.ratios() == [["**4.00**"], ["**4.00**"]]


def test_another_commit_replaces_its_whole_column_and_no_other(checkout, monkeypatch):
    monkeypatch.setattr(results, "processor", lambda: "A")
    checkout.bench(vLLM=times(1), SGLang=times(1))
    monkeypatch.setattr(results, "processor", lambda: "B")
    checkout.bench(SGLang=times(2))
    checkout.commit()
    checkout.bench(vLLM=times(3))
    assert checkout.ratios() == [["**1.00**", "**3.00**"], ["**1.00**", "not measured"]]


@pytest.mark.parametrize("flags", [["--quick"], ["--only", "full-v"]])
def test_a_trial_publishes_nothing(checkout, flags):
    assert checkout.bench(*flags, vLLM=times(2), SGLang=times(2)) == 0
    assert (checkout.git("diff"), results.measured(checkout.root)) == ("", [])


def test_uncommitted_code_is_not_published(checkout, capsys):
    (checkout.root / "Makefile").write_text("")
    assert checkout.bench(vLLM=times(2), SGLang=times(2)) == 1
    assert "M Makefile" in capsys.readouterr().err and not results.measured(checkout.root)


def test_a_table_cannot_be_left_out(checkout):
    page = checkout.root / "docs/benchmarks.md"
    page.write_text(page.read_text().replace("<!-- generated: nvme -->", ""))
    with pytest.raises(results.BenchError, match=r": nvme$"):
        pages.expected(checkout.root)
