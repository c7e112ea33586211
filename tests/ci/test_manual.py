"""The checks of the manual that need neither an engine nor a wheel, so that every run makes them."""

import re
import runpy

import pytest
from kvkeep.connectors import versions
from testbed.build import ROOT


def test_every_link_has_a_target():
    broken_links = runpy.run_path(str(ROOT / "ops/dev/docs"))["broken_links"]
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    pages += [ROOT / folder / "README.md" for folder in ("kvstore", "bench", "tests")]
    assert pages
    assert {page: links for page in pages if (links := broken_links(page))} == {}


def test_the_readme_names_the_tested_releases_of_the_engines():
    def releases(page):
        rows = re.findall(r"^\| \[(\w+)\]\(.*\| ([\d., ]+) \| ([\d., ]+) \|$", (ROOT / page).read_text(), re.MULTILINE)
        assert rows
        return rows

    assert releases("README.md") == releases("docs/engines/README.md")


@pytest.mark.parametrize("page", ["vllm.md", "vllm-cpu.md"])
def test_the_quick_starts_install_the_newest_release(page):
    text = (ROOT / "docs/engines" / page).read_text()
    assert set(re.findall(r"(?:vllm==|/v|/vllm-)(\d+\.\d+\.\d+)", text)) == {versions.TESTED["vllm"][-1]}


def test_output_that_the_readme_takes_from_another_page_stands_there():
    blocks = runpy.run_path(str(ROOT / "ops/dev/docs"))["blocks"]
    outputs = [block for block in blocks("README.md") if block.language == "output"]
    quoted = [block for block in outputs if block.comment.startswith("run by ")]
    assert quoted
    for block in quoted:
        source = blocks(block.comment.removeprefix("run by "))
        checked = "".join(each.text for each in source if each.language == "output")
        assert set(block.text.splitlines()) <= set(checked.splitlines()), block.at
