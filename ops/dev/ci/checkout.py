"""The content of the checkout, and how it differs from an earlier commit.

Tests read only some parts of a page, so these have names of their own beside `page.md`: `page.md#examples`, `page.md#tables` and
`page.md#headings`. A change of prose changes none of them.
"""

import hashlib
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
RELEASE_RECORD = "ops/dev/ci/record.jsonl"
"""It describes the content, and is therefore no part of it."""
LANDING_SECONDS = 3 * 3600
"""Git does not record which commits landed together, so those within this time of the last one count as one change."""
PARTS_OF_A_PAGE = {
    # The comments tell ops/dev/docs what to do with the next line.
    "examples": re.compile(
        rb"^ *(```+)(?s:.*?)(?:^ *\1 *$|\Z)|^ *<!-- docs: .*(?:\n(?! *```| *<!--).*)?", re.MULTILINE
    ),
    "tables": re.compile(rb"^ *\|.*", re.MULTILINE),
    "headings": re.compile(rb"^#+ .*", re.MULTILINE),
}


def git(*words: str) -> bytes | None:
    """Returns the output, or nothing if the command fails."""
    done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, check=False)
    return None if done.returncode else done.stdout


def commit_from(*words: str) -> str | None:
    return (git(*words) or b"").decode().strip() or None


def names_from(*words: str) -> list[str]:
    output = git(words[0], "-z", *words[1:])
    if output is None:
        sys.exit(f"kvkeep: `git {' '.join(words)}` failed in {ROOT}, which must be a git checkout")
    names = map(os.fsdecode, output.split(b"\0"))
    return [name for name in names if name not in ("", RELEASE_RECORD)]


def parts_of(name: str, data: bytes | None) -> dict[str, bytes]:
    if data is None or not name.endswith(".md"):
        return {}
    return {
        f"{name}#{part}": b"\0".join(found[0] for found in pattern.finditer(data))
        for part, pattern in PARTS_OF_A_PAGE.items()
    }


def read(name: str) -> bytes | None:
    path = ROOT / name
    if path.is_symlink():
        return os.fsencode(path.readlink())
    return path.read_bytes() if path.is_file() else None


def content() -> dict[str, str]:
    """Returns a digest of each file that git tracks, as it is in the checkout, and of each part of a page."""
    digests = {}
    for name in names_from("ls-files"):
        data = read(name)
        if data is None:
            continue
        is_executable = (ROOT / name).lstat().st_mode & 0o100
        digests[name] = hashlib.sha256(data).hexdigest() + ("x" if is_executable else "")
        for part, text in parts_of(name, data).items():
            digests[part] = hashlib.sha256(text).hexdigest()
    return digests


def changed_since(base: str) -> list[str]:
    """Returns the files and the parts of pages that differ from a commit."""
    files = names_from("diff", "--name-only", "--no-renames", base, "--")
    files += names_from("ls-files", "--others", "--exclude-standard")
    changed = list(files)
    for page in (name for name in files if name.endswith(".md")):
        before = parts_of(page, git("show", f"{base}:{page}"))
        after = parts_of(page, read(page))
        changed += [part for part in before | after if before.get(part, b"") != after.get(part, b"")]
    return changed


def last_change(base: str | None) -> tuple[str, list[str]]:
    """Returns where the change begins, and what it has changed.

    Without a base, the change is the work that the remote's main branch lacks. If there is none, it is the last landing.
    """
    if base:
        commit = commit_from("rev-parse", "--verify", "--end-of-options", f"{base}^{{commit}}")
        if not commit:
            sys.exit(
                f"kvkeep: this clone has no commit {base}. Correct --base or CI_BASE, or run git fetch --unshallow"
            )
        return base, changed_since(commit)

    fork = commit_from("merge-base", "HEAD", "origin/HEAD") or commit_from("merge-base", "HEAD", "@{upstream}")
    if changed := changed_since(fork or "HEAD"):
        return (fork or "HEAD")[:8], changed

    landed = int(git("log", "-1", "--format=%ct") or 0)
    if commit := commit_from("rev-list", "--first-parent", "-1", f"--min-age={landed - LANDING_SECONDS}", "HEAD"):
        return commit[:8], changed_since(commit)
    return "the beginning of this clone's history, which `git fetch --unshallow` may extend", list(content())
