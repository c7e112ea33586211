"""bench_pdfs.py works with a list of files. The slow suite `benchmarks` names this file, because it needs pdftotext."""

import hashlib
import re
import shutil
import subprocess
import sys

import pytest
from pdfs import at, page
from programs import program
from testbed import ROOT

SCRIPT = ROOT / "bench/gateway/bench_pdfs.py"
INVOICE = page(at(50, 700, "Pay 1200 euros"))
SHA256 = hashlib.sha256(INVOICE).hexdigest()


@pytest.fixture(autouse=True)
def poppler():
    if not shutil.which("pdftotext"):
        subprocess.run([ROOT / "ops/deps/install", "poppler-utils", "poppler-data"], check=True)


def compare(folder, sha256=SHA256, reader=None):
    (folder / "invoice.pdf").write_bytes(INVOICE)
    (folder / "list").write_text(f"# a comment\n{sha256}\tagrees\t{(folder / 'invoice.pdf').as_uri()}\n")
    reader = reader or f"{program('kvkeep-gateway')} --internal-read-pdf"
    flags = ["--list", folder / "list", "--cache", folder / "cache", "--reader", reader]
    return subprocess.run([sys.executable, "-B", SCRIPT, *flags], capture_output=True, text=True, check=False)


def test_a_listed_file_is_downloaded_and_judged(tmp_path):
    done = compare(tmp_path)
    assert done.returncode == 0, done.stderr
    assert "1 files with text: {'agrees': 1}" in done.stdout
    assert (tmp_path / f"cache/{SHA256}.pdf").read_bytes() == INVOICE


def test_a_worse_verdict_fails(tmp_path):
    done = compare(tmp_path, reader="echo Pay 12 euros")
    assert done.returncode == 1
    assert "'other words' instead of 'agrees'" in done.stdout


def test_a_file_with_another_hash_is_refused(tmp_path):
    done = compare(tmp_path, sha256="0" * 64)
    assert done.returncode == 1
    assert f"has the SHA-256 {SHA256} instead of" in done.stderr
    assert not (tmp_path / "cache").exists()


def test_every_address_of_the_list_names_a_commit():
    lines = [line for line in SCRIPT.with_name("pdfs.tsv").read_text().splitlines() if not line.startswith("#")]
    row = re.compile(r"[0-9a-f]{64}\t(agrees|other order|other words|refused)\thttps://\S+/[0-9a-f]{40}/\S+")
    assert lines
    assert [line for line in lines if not row.fullmatch(line)] == []
