"""Compares the text and the CPU time of the gateway's PDF reader with those of pdftotext.

    python3 bench/gateway/bench_pdfs.py            the public files that pdfs.tsv lists, which it downloads once
    python3 bench/gateway/bench_pdfs.py FOLDER     every PDF in a folder

It needs poppler-utils and poppler-data. For the list, it exits with 1 if a verdict is worse than the recorded one. For a folder,
it does so if a text differs or more than 5 % of the files are refused.

A word is a run of letters and digits, or one Chinese or Japanese character. A text agrees if these shares reach 99 %:

    found   pdftotext's words that the text contains
    real    words of the text that pdftotext finds too
    order   pairs of consecutive words that stay consecutive. pdftotext reads many tables by columns, so a pair counts
            only if its default order agrees with that of -layout or -raw.

`strict` is the share of all pairs in the default order, and does not affect the verdict.
"""

import argparse
import hashlib
import re
import resource
import shlex
import subprocess
import sys
import unicodedata
import urllib.request
from collections import Counter
from collections.abc import Hashable
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

IDEOGRAPHS = "\u2e80-\u2fdf\u3040-\u30ff\u3400-\u9fff\U00020000-\U0003ffff"
WORD = re.compile(f"[{IDEOGRAPHS}]|[^\\W_{IDEOGRAPHS}]+")
MIN_SHARE = 0.99
MAX_REFUSED = 0.05
VERDICTS = ["agrees", "other order", "other words", "refused"]
"""From best to worst."""
DOWNLOAD_TIMEOUT_S = 60


class ListedFile(NamedTuple):
    sha256: str
    verdict: str
    url: str


def read_list(path: Path) -> list[ListedFile]:
    return [ListedFile(*line.split("\t")) for line in path.read_text().splitlines() if not line.startswith("#")]


def download(listed: ListedFile, cache: Path) -> Path:
    pdf = cache / f"{listed.sha256}.pdf"
    if pdf.exists() and hashlib.sha256(pdf.read_bytes()).hexdigest() == listed.sha256:
        return pdf
    try:
        with urllib.request.urlopen(listed.url, timeout=DOWNLOAD_TIMEOUT_S) as response:
            content = response.read()
    except OSError as error:
        sys.exit(f"cannot download {listed.url}: {error}. If you have the file, save it as {pdf}")
    found = hashlib.sha256(content).hexdigest()
    if found != listed.sha256:
        sys.exit(f"{listed.url} has the SHA-256 {found} instead of {listed.sha256}")
    cache.mkdir(parents=True, exist_ok=True)
    pdf.write_bytes(content)
    return pdf


def run(command: list[str], pdf: Path) -> tuple[bool, str, float]:
    """Returns whether the command succeeded, its output and its CPU time."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    with pdf.open("rb") as file:
        result = subprocess.run(command, stdin=file, capture_output=True, check=False, timeout=600)
    seconds = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    return result.returncode == 0, result.stdout.decode(errors="replace"), seconds


def pdftotext(pdf: Path, *flags: str) -> tuple[bool, str, float]:
    return run(["pdftotext", *flags, str(pdf.resolve()), "-"], pdf)


def words(text: str) -> list[str]:
    text = text.replace("[This page has no readable text.]", "")
    # pdftotext removes the hyphen at the end of a line, and marks the direction of text.
    return WORD.findall(re.sub("[-\xad] *\r?\n *|[\xad\u202a-\u202c]", "", unicodedata.normalize("NFKC", text)))


def pairs(text: str) -> Counter[Hashable]:
    return Counter(pairwise(words(text)))


def share(wanted: Counter[Hashable], present: Counter[Hashable]) -> float:
    return (wanted & present).total() / wanted.total() if wanted else 1.0


def compare(pdf: Path, reference: str, text: str) -> dict[str, float]:
    certain = pairs(reference) & (pairs(pdftotext(pdf, "-layout")[1]) | pairs(pdftotext(pdf, "-raw")[1]))
    theirs: Counter[Hashable] = Counter(words(reference))
    ours: Counter[Hashable] = Counter(words(text))
    return {
        "found": share(theirs, ours),
        "real": share(ours, theirs),
        "order": share(certain, pairs(text)),
        "strict": share(pairs(reference), pairs(text)),
    }


def describe(pdf: Path) -> str:
    info = dict(re.findall(r"(?m)^(\w+): +(.*)", run(["pdfinfo", str(pdf.resolve())], pdf)[1]))
    return f"({info.get('Pages')} pages, {info.get('Producer', 'unknown')[:30]!r})"


def judge(pdf: Path, name: str, reader: list[str]) -> str | None:
    """Prints a file's figures and returns its verdict, or None if pdftotext finds no text in it."""
    _, reference, their_seconds = pdftotext(pdf)
    if not words(reference):
        return None
    accepted, text, seconds = run(reader, pdf)
    verdict = "refused"
    details = repr(text[:100])
    if accepted:
        shares = compare(pdf, reference, text)
        verdict = "agrees" if shares["order"] >= MIN_SHARE else "other order"
        if min(shares["found"], shares["real"]) < MIN_SHARE:
            verdict = "other words"
        details = " ".join(f"{measure} {value:6.1%}" for measure, value in shares.items())
    print(f"{verdict:11} {details}  {seconds:.2f} s against {their_seconds:.2f} s  {name} {describe(pdf)}")
    return verdict


def print_totals(verdicts: Counter[str]) -> None:
    print(f"{verdicts.total()} files with text: {dict(sorted(verdicts.items()))}")


def folder_passes(folder: Path, reader: list[str]) -> bool:
    verdicts = Counter(filter(None, (judge(pdf, pdf.name, reader) for pdf in sorted(folder.rglob("*.pdf")))))
    if not verdicts:
        sys.exit(f"{folder} contains no PDF with text")
    print_totals(verdicts)
    differing = verdicts["other words"] + verdicts["other order"]
    return differing == 0 and verdicts["refused"] <= MAX_REFUSED * verdicts.total()


def list_passes(files: list[ListedFile], cache: Path, reader: list[str]) -> bool:
    verdicts = {}
    for listed in files:
        verdict = judge(download(listed, cache), listed.url, reader)
        if verdict is None:
            sys.exit(f"pdftotext finds no text in {listed.url}: is poppler-data installed?")
        verdicts[listed] = verdict
    print_totals(Counter(verdicts.values()))
    for listed, verdict in verdicts.items():
        if verdict != listed.verdict:
            print(f"{verdict!r} instead of {listed.verdict!r}: {listed.url}")
    return all(VERDICTS.index(verdict) <= VERDICTS.index(listed.verdict) for listed, verdict in verdicts.items())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?")
    parser.add_argument("--list", type=Path, default=Path(__file__).with_name("pdfs.tsv"), help="another list of files")
    parser.add_argument("--cache", type=Path, default="target/pdfs", help="keeps the downloads (default: %(default)s)")
    parser.add_argument(
        "--reader",
        type=shlex.split,
        default="target/release/kvkeep-gateway --internal-read-pdf",
        help="a command that prints the text of the PDF on its standard input (default: %(default)s)",
    )
    args = parser.parse_args()
    if args.folder:
        return 0 if folder_passes(args.folder, args.reader) else 1
    return 0 if list_passes(read_list(args.list), args.cache, args.reader) else 1


if __name__ == "__main__":
    sys.exit(main())
