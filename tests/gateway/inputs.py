"""Messages and small PDFs."""


def user(*texts: str) -> list[dict]:
    return [{"role": "user", "content": text} for text in texts]


def pdf(*pages: list[str]) -> bytes:
    """Each page is a list of lines, which only their positions separate."""
    kids = " ".join(f"{4 + 2 * number} 0 R" for number in range(len(pages)))
    objects = [
        "<< /Type /Catalog /Pages 2 0 R >>",
        f"<< /Type /Pages /Kids [{kids}] /Count {len(pages)} /MediaBox [0 0 612 792] >>",
        "<< /Type /Font /Subtype /Type1 /BaseFont /Helvetica /Encoding /WinAnsiEncoding >>",
    ]
    for lines in pages:
        text = "BT /F 10 Tf 50 760 Td " + "".join(f"({line}) Tj 0 -12 Td " for line in lines) + "ET"
        page = f"<< /Type /Page /Parent 2 0 R /Resources << /Font << /F 3 0 R >> >> /Contents {len(objects) + 2} 0 R >>"
        objects += [page, f"<< /Length {len(text)} >>\nstream\n{text}\nendstream"]
    return assemble(objects).encode("cp1252")


def assemble(objects: list[str]) -> str:
    """The objects are numbered from 1, and the first is the catalog."""
    body = "%PDF-1.4\n"
    table = f"xref\n0 {len(objects) + 1}\n0000000000 65535 f \n"
    for number, content in enumerate(objects, 1):
        table += f"{len(body):010} 00000 n \n"
        body += f"{number} 0 obj\n{content}\nendobj\n"
    trailer = f"trailer\n<< /Size {len(objects) + 1} /Root 1 0 R >>\nstartxref\n{len(body)}\n%%EOF\n"
    return body + table + trailer


def handbook(rooms: int) -> bytes:
    lines = ["The key is in the blue box.", *(f"Room {n} is on floor {n // 10 + 1}." for n in range(rooms))]
    return pdf(*(lines[first : first + 50] for first in range(0, len(lines), 50)))


def about(question: str, **file: str) -> list[dict]:
    """Returns the input for a question about a file."""
    return [{"role": "user", "content": [{"type": "input_text", "text": question}, {"type": "input_file", **file}]}]
