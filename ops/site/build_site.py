"""Builds the manual as a site in target/site/html, and fails on a broken link. `make docs` runs it.

The pages are written for reading in the repository, where they link to files outside docs/. A site cannot do that, so
Zensical gets a copy of everything that the index leads to, with adjusted links.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CODE_OR_LINK = re.compile(r"(`+)(?s:.*?)\1|\]\((?!\w+:)(?P<file>[^)#\s]+)")
LIST_ITEM = re.compile(r"^(\d\. .*\n)((?:\n|   .*\n)+)", re.MULTILINE)


def navigation(index: str) -> dict[str, dict[str, str]]:
    """Returns the pages of each section by their titles: the links with which the rows of the index begin."""
    sections = {}
    for section in index.split("\n## ")[1:]:
        if pages := re.findall(r"^\| \[(.+?)\]\((.+?)\) \|", section, re.MULTILINE):
            sections[section.splitlines()[0]] = dict(pages)
    return sections


def for_python_markdown(text: str) -> str:
    """Unlike GitHub, Zensical's parser knows no flags of rustdoc, and needs more space around the items of a list."""
    text = re.sub(r"^ *<!-- .* -->$", "", text, flags=re.MULTILINE)
    text = re.sub(r"```rust,.*", "```rust", text)
    return LIST_ITEM.sub(lambda item: f"{item[1]}{textwrap.indent(item[2], ' ')}\n", text)


class SiteFolder:
    """The copy from which the site is built."""

    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._folder = folder
        self._copied: set[Path] = set()
        self.broken_links: list[str] = []

    def add(self, source: Path) -> Path:
        """Copies a file and all that it links to, and returns the path of its copy."""
        copy = self._path_of(source)
        if source in self._copied:
            return copy
        self._copied.add(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if copy.suffix == ".md":
            copy.write_text(self._page(source), encoding="utf-8")
        elif copy.suffix == ".txt":
            # Without a byte order mark, browsers guess the encoding. Parsers of JSON refuse the mark.
            copy.write_text(self._plain_text(source), encoding="utf-8" if source.suffix == ".json" else "utf-8-sig")
        else:
            shutil.copyfile(source, copy)
        return copy

    def _path_of(self, source: Path) -> Path:
        name = source.relative_to(self._root).as_posix()
        # Zensical leaves out hidden folders.
        name = name.removeprefix("docs/") if name.startswith("docs/") else f"repository/{name.lstrip('.')}"
        return self._folder / (name if source.suffix in (".md", ".png", ".svg") else f"{name}.txt")

    def _plain_text(self, source: Path) -> str:
        if source.is_file():
            return source.read_text(encoding="utf-8")
        names = sorted(file.name for file in source.glob("[!._]*"))
        return "\n".join([f"The folder {source.relative_to(self._root)} of the repository contains:\n", *names])

    def _page(self, source: Path) -> str:
        def adjusted(found: re.Match[str]) -> str:
            if not found["file"]:
                return found[0]
            target = (source.parent / found["file"]).resolve()
            if not (target.exists() and target.is_relative_to(self._root)):
                self.broken_links.append(f"{source.relative_to(self._root)}: {found['file']}")
                return found[0]
            return f"]({os.path.relpath(self.add(target), self._path_of(source).parent)}"

        return for_python_markdown(CODE_OR_LINK.sub(adjusted, source.read_text(encoding="utf-8")))


def main() -> int:
    work = ROOT / "target/site"
    shutil.rmtree(work, ignore_errors=True)
    folder = SiteFolder(ROOT, work / "pages")
    index = folder.add(ROOT / "docs/README.md")
    shutil.copy(HERE / "site.css", index.parent)

    tabs: list[object] = [{"Home": index.name}]
    for section, pages in navigation(index.read_text(encoding="utf-8")).items():
        tabs.append({section: [{title: file} for title, file in pages.items()]})
    (work / "mkdocs.yml").write_text(f"{(HERE / 'mkdocs.yml').read_text()}\nnav: {json.dumps(tabs)}\n")
    status = subprocess.call([ROOT / "target/site-venv/bin/zensical", "build", "--strict"], cwd=work)
    for link in folder.broken_links:
        print(f"kvkeep: {link} is not in the repository", file=sys.stderr)
    return 1 if folder.broken_links else status


if __name__ == "__main__":
    sys.exit(main())
