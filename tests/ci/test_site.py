"""The generated references, and what `make docs` gives to the site's generator. The slow suite `site` runs that itself."""

import json
import os
import re
import subprocess
from pathlib import Path

import command_reference
import grpc_reference
import kvkeep
import pytest
import python_reference
import reference_pages
from build_site import SiteFolder, for_python_markdown, navigation
from testbed import ROOT


def test_the_index_lists_every_page():
    docs = ROOT / "docs"
    sections = navigation((docs / "README.md").read_text())
    listed = {docs / file for pages in sections.values() for file in pages.values()}
    assert set(docs.rglob("*.md")) - set(docs.glob("decisions/0*")) - listed == {docs / "README.md"}


def copy_of(root, index):
    (root / "docs").mkdir()
    (root / "docs/README.md").write_text(index)
    folder = SiteFolder(root, root / "site")
    folder.add(root / "docs/README.md")
    return folder


def test_links_out_of_the_manual_lead_to_copies_and_code_stays_as_it_is(tmp_path):
    (tmp_path / "NEWS.md").write_text("[back](docs/README.md#top) [`code`](lib.rs)")
    (tmp_path / "lib.rs").write_text("// 5 µs")
    rest = " [web](https://example.org) [here](#top) `a[0](b)`\n```\nc[0](d)\n```\n"
    assert copy_of(tmp_path, "[news](../NEWS.md#new)" + rest).broken_links == []
    assert (tmp_path / "site/README.md").read_text() == "[news](repository/NEWS.md#new)" + rest
    assert (tmp_path / "site/repository/NEWS.md").read_text() == "[back](../README.md#top) [`code`](lib.rs.txt)"
    assert (tmp_path / "site/repository/lib.rs.txt").read_text("utf-8-sig") == "// 5 µs"


def test_the_copy_of_a_json_file_can_be_parsed(tmp_path):
    (tmp_path / "vectors.json").write_text('{"tokens": 16}')
    copy_of(tmp_path, "[vectors](../vectors.json)")
    assert json.loads((tmp_path / "site/repository/vectors.json.txt").read_text()) == {"tokens": 16}


@pytest.mark.parametrize("link", ["missing.md", "../.."])
def test_a_link_must_stay_in_the_repository(tmp_path, link):
    assert copy_of(tmp_path, f"[link]({link})").broken_links == [f"docs/README.md: {link}"]


def test_code_stays_in_its_numbered_item():
    written = "1. Run:\n\n   ```rust,no_run\n   main()\n   ```\n2. Stop.\n"
    assert for_python_markdown(written) == "1. Run:\n\n    ```rust\n    main()\n    ```\n\n2. Stop.\n"


def test_every_command_with_a_man_page_is_described_without_the_users_variables(tmp_path, monkeypatch):
    programs = Path(os.environ["KVKEEP_PROGRAMS"])
    subprocess.run(["kvkeep", "man", tmp_path], executable=programs / "kvkeepctl", check=True)
    pages = {page.stem.replace("kvkeepd", "kvkeep-server") for page in tmp_path.iterdir()}
    monkeypatch.setenv("KVKEEP_TENANT", "private-name")
    text = command_reference.markdown(programs)
    described = {title.replace(" ", "-") for title in re.findall(r"^##+ (.*)", text, re.MULTILINE)}
    assert described == {page for page in pages if not re.search(r"-.*-(man|completions)$", page)}
    assert "[flags of the engine]" in text
    assert "private-name" not in text


def test_every_grpc_method_is_described_with_its_streams_and_types():
    text = grpc_reference.markdown(ROOT / "proto")
    assert set(re.findall(r"\[([\w.]+)\]\(#", text)) <= set(re.findall(r"^### (.*)", text, re.MULTILINE))
    plain = re.sub(r"\[([\w.]+)\]\(#\w+\)", r"\1", text)
    sources = "".join(file.read_text() for file in ROOT.glob("proto/kvkeep/v1/*.proto"))
    methods = re.findall(r"rpc (\w+)\((.*?)\) returns \((.*?)\)", sources)
    assert methods
    assert sorted(re.findall(r"\| `([A-Z]\w+)` \| ((?:stream )?[A-Z]\w+) \| (.*?) \|", plain)) == sorted(methods)
    assert "| `counters` | 8 | map from string to uint64 | names as in /metrics |" in plain


def test_every_public_name_of_the_python_sdk_is_described():
    text = python_reference.markdown(ROOT / "python/kvkeep")
    names = [name for name in kvkeep._native.__all__ if not name.startswith("_")]
    assert names
    assert [name for name in names if not re.search(rf"^(### {name}$|- `{name}: )", text, re.MULTILINE)] == []
    assert "```python\nRegion(bytes: int | str)\n```" in text
    assert "#### Gpu.note_step\n\n```python\nnote_step() -> None\n```" in text
    assert "- `address: int`: The address of the region in this process." in text
    assert "_after_fork" not in text


@pytest.mark.parametrize("page", reference_pages.SOURCES)
def test_a_generated_reference_matches_the_code(page):
    is_current = reference_pages.path_of(page).read_text(encoding="utf-8") == reference_pages.current_text(page)
    assert is_current, f"docs/reference/{page} does not match the code: run `make reference` and commit the page"
