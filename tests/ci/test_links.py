"""The links of the pages need neither an engine nor a wheel, so every run checks them."""

import runpy

from testbed.build import ROOT


def test_every_link_has_a_target():
    broken_links = runpy.run_path(str(ROOT / "tests/docs"))["broken_links"]
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    assert pages
    assert {page.name: links for page in pages if (links := broken_links(page))} == {}
