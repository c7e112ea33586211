"""The checks of the manual that need neither an engine nor a wheel, so that every run makes them."""

import re
import runpy

from testbed.build import ROOT

MAX_WORDS = 50_000
GENERATED = re.compile(r"<!-- generated: .*?<!-- end generated -->|<!-- begin (\w+) -->.*?<!-- end \1 -->", re.DOTALL)


def words(text):
    """Counts as `wc -w` does, so code and the bars of tables count too."""
    return len(GENERATED.sub("", text).split())


def test_only_generated_text_is_left_out_of_the_count():
    page = "one <!-- generated: a -->\nx\n<!-- end generated --> two <!-- begin b -->\ny\n<!-- end b --> three\n"
    assert words(2 * page) == 6


def test_the_manual_stays_short():
    pages = [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", *ROOT.glob("docs/**/*.md")]
    counts = {page.relative_to(ROOT): words(page.read_text()) for page in sorted(pages)}
    total = sum(counts.values())
    print(*(f"{count:6} {page}" for page, count in counts.items()), f"{total:6} in all", sep="\n")
    assert total <= MAX_WORDS


def test_every_link_has_a_target():
    broken_links = runpy.run_path(str(ROOT / "tests/docs"))["broken_links"]
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    assert pages
    assert {page.name: links for page in pages if (links := broken_links(page))} == {}
