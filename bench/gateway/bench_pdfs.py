"""Compares the text and the CPU time of the gateway's PDF reader with those of pdftotext, for every PDF in a folder.

    python3 bench/gateway/bench_pdfs.py FOLDER

It needs poppler-utils and poppler-data, and exits with 1 if a text differs or more than 5 % of the files are refused.
A word is a run of letters and digits, or one Chinese or Japanese character. A text agrees if these shares reach 99 %:

    found   pdftotext's words that the text contains
    real    words of the text that pdftotext finds too
    order   pairs of consecutive words that stay consecutive. pdftotext reads many tables by columns, so a pair counts
            only if its default order agrees with that of -layout or -raw.

`strict` is the share of all pairs in the default order, and does not affect the verdict.
"""

import argparse
import re
import resource
import shlex
import subprocess
import sys
import unicodedata
from collections import Counter
from collections.abc import Hashable
from itertools import pairwise
from pathlib import Path

IDEOGRAPHS = "\u2e80-\u2fdf\u3040-\u30ff\u3400-\u9fff\U00020000-\U0003ffff"
WORD = re.compile(f"[{IDEOGRAPHS}]|[^\\W_{IDEOGRAPHS}]+")
MIN_SHARE = 0.99
MAX_REFUSED = 0.05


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
    return f"{pdf.name} ({info.get('Pages')} pages, {info.get('Producer', 'unknown')[:30]!r})"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument(
        "--reader",
        type=shlex.split,
        default="target/release/kvkeep-gateway --internal-read-pdf",
        help="a command that prints the text of the PDF on its standard input (default: %(default)s)",
    )
    args = parser.parse_args()
    verdicts: Counter[str] = Counter()
    for pdf in sorted(args.folder.rglob("*.pdf")):
        _, reference, their_seconds = pdftotext(pdf)
        if not words(reference):
            continue
        accepted, text, seconds = run(args.reader, pdf)
        verdict = "refused"
        details = repr(text[:100])
        if accepted:
            shares = compare(pdf, reference, text)
            verdict = "agrees" if shares["order"] >= MIN_SHARE else "other order"
            if min(shares["found"], shares["real"]) < MIN_SHARE:
                verdict = "other words"
            details = " ".join(f"{name} {value:6.1%}" for name, value in shares.items())
        verdicts[verdict] += 1
        print(f"{verdict:11} {details}  {seconds:.2f} s against {their_seconds:.2f} s  {describe(pdf)}")
    if not verdicts:
        parser.error(f"{args.folder} contains no PDF with text")
    print(f"{verdicts.total()} files with text: {dict(sorted(verdicts.items()))}")
    differing = verdicts["other words"] + verdicts["other order"]
    return int(differing > 0 or verdicts["refused"] > MAX_REFUSED * verdicts.total())


if __name__ == "__main__":
    sys.exit(main())
