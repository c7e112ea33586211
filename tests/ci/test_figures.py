"""The published tables are those of bench/results, and `make bench` keeps each column to one commit."""

import json
import shutil
import subprocess

import pytest
from figures import cli, pages, parts, results, tables
from testbed import ROOT


def test_the_pages_show_the_result_files():
    for file, page in pages.expected(ROOT).items():
        assert file.read_text() == page, f"`make figures` rewrites {file.name}"


def test_every_part_is_published_and_every_row_is_measured():
    assert {row.part for rows in tables.TABLES for row in rows()} == {part.name for part in parts.PARTS}


class Checkout:
    """The real pages in a repository of their own, with two parts whose commands copy a prepared output."""

    def __init__(self, root):
        self.root = root
        for name in (*pages.PAGES, f"{results.FOLDER}/{results.SIMULATED}.json", "Makefile"):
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
        lines = (self.root / "README.md").read_text().splitlines()
        [row] = [line for line in lines if line.startswith(f"| {name}'s interface")]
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
