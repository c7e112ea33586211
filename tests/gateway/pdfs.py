"""Writes PDFs of one page from their operators."""

import math
import zlib

from inputs import assemble

HELVETICA = "<< /Type /Font /Subtype /Type1 /BaseFont /Helvetica /Encoding /WinAnsiEncoding >>"


def stream(content: str, entries: str = "") -> str:
    packed = zlib.compress(content.encode("latin-1"), level=0).decode("latin-1")
    return f"<< /Filter /FlateDecode /Length {len(packed)} {entries} >>\nstream\n{packed}\nendstream"


def form(content: str, resources: str = f"/Font << /F {HELVETICA} >>") -> str:
    return stream(content, f"/Type /XObject /Subtype /Form /BBox [0 0 612 792] /Resources << {resources} >>")


def at(x: float, y: float, text: str) -> str:
    return f"BT /F 10 Tf {x} {y} Td [({text})] TJ ET\n"


def turned(x: float, y: float, degrees: float, text: str) -> str:
    cos = math.cos(math.radians(degrees))
    sin = math.sin(math.radians(degrees))
    return f"q {cos:f} {sin:f} {-sin:f} {cos:f} {x:f} {y:f} cm {at(0, 0, text)} Q\n"


def grid(xs: list[float], ys: list[float]) -> str:
    vertical = [f"{x} {ys[0]} m {x} {ys[-1]} l S\n" for x in xs]
    horizontal = [f"{xs[0]} {y} {xs[-1] - xs[0]} 0.5 re f\n" for y in ys]
    return "".join(vertical + horizontal)


def composite(ordering: str = "Identity", encoding: str = "Identity-H", entries: str = "") -> str:
    system = f"/CIDSystemInfo << /Registry (Adobe) /Ordering ({ordering}) /Supplement 0 >>"
    glyphs = f"<< /Type /Font /Subtype /CIDFontType0 /BaseFont /Song {system} /FontDescriptor << /Flags 4 >> >>"
    return (
        f"<< /Type /Font /Subtype /Type0 /BaseFont /Song /Encoding /{encoding} /DescendantFonts [{glyphs}] {entries} >>"
    )


def to_unicode(*texts: str) -> str:
    """Maps the codes 1, 2 and so on to these texts."""
    pairs = "\n".join(f"<{code:04x}> <{text.encode('utf-16-be').hex()}>" for code, text in enumerate(texts, 1))
    return stream(f"{len(texts)} beginbfchar\n{pairs}\nendbfchar")


def page(content: str, *objects: str, font: str = HELVETICA, entries: str = "", catalog: str = "") -> bytes:
    """`objects` are numbered from 5, and the first one is also the resource `X`."""
    resources = f"/Font << /F {font} >> /XObject << /X 5 0 R >> /Properties << /X 5 0 R >>"
    fixed = [
        f"<< /Type /Catalog /Pages 2 0 R {catalog} >>",
        "<< /Type /Pages /Kids [3 0 R      ] /Count 1 /MediaBox [0 0 612 792] >>",
        f"<< /Type /Page /Parent 2 0 R /Contents 4 0 R /Resources << {resources} >> {entries} >>",
        stream(content),
    ]
    return assemble([*fixed, *objects]).encode("latin-1")


def endless(name: str) -> bytes:
    """Each of 40 forms draws the next one twice."""
    forms = [form("/X Do /X Do", f"/XObject << /X {number} 0 R >>") for number in range(6, 46)]
    return page(at(50, 700, name) + "/X Do", *forms, form(""))
