"""The text of a PDF is right or refused, is read once, and keeps no other user waiting."""

import base64
import json
import select
import subprocess
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import openai
import pytest
from databases import Sqlite
from inputs import about
from pdfs import HELVETICA, at, composite, endless, form, grid, page, stream, to_unicode, turned
from programs import Gateway, Server, eventually, program
from test_responses import MODEL, ask

MAPPED = composite(entries="/ToUnicode 5 0 R")
ROWS = at(50, 300, "West) -900 (7) -900 (80) -900 (9") + at(50, 288, "East) -900 (1) -900 (23) -900 (4")
LABELS = at(50, 700, "Name") + at(50, 686, "City")
PROSE = [f"line {number} of a long paragraph" for number in range(6)]
COLUMNS = "".join(at(50 + index // 3 * 200, 700 - index % 3 * 12, line) for index, line in enumerate(PROSE))
LEFT = [f"the left column goes on in line {number}" for number in range(6)]
RIGHT = [line.replace("left", "right") for line in LEFT]
TITLE = "A title that is long enough to reach across both columns"
INVOICE = page(at(50, 700, "Pay 1200 euros"))


def renamed(names):
    return HELVETICA.replace("/WinAnsiEncoding", f"<< /Differences [{names}] >>")


def side_by_side(left, right):
    return "".join(at(50, 700 - 12 * n, left[n]) + at(220, 700 - 12 * n, right[n]) for n in range(len(left)))


def raised(before, text, after=""):
    return page(f"BT /F 10 Tf 50 700 Td ({before}) Tj /F 7 Tf 4 Ts ({text}) Tj /F 10 Tf 0 Ts ({after}) Tj ET")


def sized(size, x, y, text):
    return at(x, y, text).replace("/F 10", f"/F {size}")


def field(y, entries):
    return f"<< /Subtype /Widget /FT /Tx /Rect [100 {y} 200 {y + 12}] {entries} >>"


def filled_in(catalog=""):
    drawn = stream(at(0, 1, "Ada"), "/Subtype /Form /BBox [0 0 100 12]")
    fields = field(699, "/V (Eve) /AP << /N 5 0 R >>") + field(685, "/V <FEFF53174EAC>")
    concealed = field(600, "/V (password) /Ff 8192") + field(500, "/V (hidden) /F 2")
    return page(LABELS, drawn, entries=f"/Annots [{fields} {concealed}]", catalog=catalog)


def list_box(entries):
    drawn = stream(at(0, 1, "Rome Oslo Bern"), "/Subtype /Form /BBox [0 0 100 12]")
    box = field(685, f"/Opt [(Rome) [(no) (Oslo)] (Bern)] {entries}").replace("/Tx", "/Ch")
    return page(LABELS, drawn, entries=f"/Annots [{box}]")


WRAPPED = side_by_side(["Cleaning of"], ["982"]) + at(50, 688, "the stairs")
PRICES = side_by_side(["Tea", "Milk", "Rice"], ["1", "2", "3"])
ADDRESSES = side_by_side(["Ada", "London"], ["Bob", "Paris"])
ROUNDED = "45 680 m 195 680 l 198 680 200 682 200 685 c 200 712 l 40 712 l 40 685 l 40 682 42 680 45 680 c S "
TEXTS = {
    "Chinese without a map": (page(at(50, 700, "\x03\xac\x03\xad"), font=composite("GB1")), "啊阿"),
    "GBK": (page(at(50, 700, "合同12".encode("gbk").decode("latin-1")), font=composite("GB1", "GBK-EUC-H")), "合同12"),
    "vertical": (
        page(at(88, 700, "\x30\x46") + at(100, 700, "\x30\x42\x30\x44"), font=composite("Japan1", "UniJIS-UCS2-V")),
        "あい\nう",
    ),
    "actual text": (
        page(
            "/Span << /ActualText <FEFF957F> >> BDC " + at(50, 700, "\0\1") + "EMC", to_unicode("\u2ed3"), font=MAPPED
        ),
        "长",
    ),
    "ligatures and clusters": (page(at(50, 700, "\0\1\0\2\0\3"), to_unicode("\ufb01", "", "t"), font=MAPPED), "fit"),
    "Hebrew": (page(at(50, 700, "\0\1\0\2\0\3\0\4\0\5"), to_unicode(*"12 םש"), font=MAPPED), "שם 12"),
    "letterhead": (
        page(at(50, 700, "ab") + "/X Do", form(at(50, 750, "ab"), f"/Font << /F {renamed('97 /C /o')} >>")),
        "Co\n\nab",
    ),
    "a form that draws itself": (page("/X Do", form(at(50, 700, "once") + "/X Do")), "once"),
    "landscape": (page("0 1 -1 0 612 0 cm " + ROWS, entries="/Rotate 90"), "West 7 80 9\nEast 1 23 4"),
    "upside down": (page(ROWS, entries="/Rotate 180"), "West 7 80 9\nEast 1 23 4"),
    "columns": (page(at(50, 40, "footer") + COLUMNS), "\n".join([*PROSE[:3], "", *PROSE[3:], "", "footer"])),
    "a table drawn by columns": (page(LABELS + at(200, 700, "12") + at(200, 686, "3.5")), "Name 12\nCity 3.5"),
    "vertical by single glyphs": (
        page(
            "".join(at(100 - n // 3 * 14, 700 - n % 3 * 10, f"\0{chr(n + 1)}") for n in range(6)),
            to_unicode(*"人之初性本善"),
            font=MAPPED,
        ),
        "人之初\n性本善",
    ),
    "vertical with a single glyph": (
        page(
            "".join(at(100 - n // 5 * 14, 700 - (n + 4) % 5 * 10, f"\0{chr(n + 1)}") for n in (0, 6, 7, 8, 9, 5)),
            to_unicode(*"序一二三四本人之初性"),
            font=MAPPED,
        ),
        "序\n人之初性本",
    ),
    "columns drawn line by line": (
        page(at(50, 712, TITLE) + side_by_side(LEFT, RIGHT)),
        "\n".join([TITLE, *LEFT, "", *RIGHT]),
    ),
    "a table of long cells": (
        page(side_by_side(LEFT, [line.title() for line in RIGHT])),
        "\n".join(f"{left} {right.title()}" for left, right in zip(LEFT, RIGHT, strict=True)),
    ),
    "a wrapped cell": (
        page(at(80, 700, "Cleaning of") + at(50, 693, "4") + at(200, 693, "982") + at(80, 686, "the stairs")),
        "4\nCleaning of\nthe stairs\n982",
    ),
    "an amount drawn last": (
        page(at(50, 730, "Total") + LABELS + at(200, 730, "2,034")),
        "Total 2,034\n\nName\nCity",
    ),
    "a ruled cell": (page(grid([40, 210, 300], [680, 712]) + WRAPPED), "Cleaning of\nthe stairs\n982"),
    "a ruled cell on a rotated page": (
        page(grid([40, 210, 300], [680, 712]) + WRAPPED, entries="/Rotate 90"),
        "Cleaning of\nthe stairs\n982",
    ),
    "ruled rows drawn by columns": (
        page(
            grid([40, 210, 300], [682, 696, 710])
            + LABELS
            + at(220, 700, "Ada")
            + at(220, 686, "Rome")
            + at(220, 640, "End")
        ),
        "Name Ada\nCity Rome\n\nEnd",
    ),
    "only the columns are ruled": (page(grid([40, 210, 300], [670, 712]) + PRICES), "Tea 1\nMilk 2\nRice 3"),
    "labels outside the frame": (page(grid([210, 300], [673, 685, 697, 709]) + PRICES), "Tea 1\nMilk 2\nRice 3"),
    "amounts outside the frame": (page(grid([40, 210], [670, 712]) + PRICES), "Tea 1\nMilk 2\nRice 3"),
    "boxes side by side": (page("40 680 160 32 re 210 680 160 32 re S " + ADDRESSES), "Ada\nLondon\nBob\nParis"),
    "a rounded box": (page(ROUNDED + ADDRESSES), "Ada\nLondon\nBob\nParis"),
    "a clipping path is no box": (page("q 40 680 160 32 re W n Q 0 0 m 9 0 l S " + ADDRESSES), "Ada Bob\nLondon Paris"),
    "a box beside a table": (
        page("390 660 90 60 re S " + PRICES + at(400, 706, "Pay") + at(400, 670, "today")),
        "Tea 1\nMilk 2\nRice 3\n\nPay\n\ntoday",
    ),
    "ruled panels": (
        page(
            "".join(at(x, y, TITLE) + f"{x} {y - 3} 250 0.5 re f " for y in (700, 686, 672) for x in (20, 320)),
        ),
        "\n".join([TITLE] * 3 + [""] + [TITLE] * 3),
    ),
    "a box beside a paragraph": (
        page(
            "390 680 90 50 re S "
            + "".join(at(400, y, "Note") for y in (718, 706, 688))
            + "".join(at(50, 688 - 12 * n, PROSE[n]) for n in range(3))
        ),
        "\n".join([*PROSE[:3], "", "Note", "Note", "", "Note"]),
    ),
    "staggered blocks": (
        page(
            "".join(at(400, y, "Bob") for y in (700, 688, 673, 658))
            + "".join(at(50, y, "Ada") for y in (700, 685, 670, 655, 639))
        ),
        "\n".join(["Ada"] * 5 + [""] + ["Bob"] * 4),
    ),
    "a turned heading": (
        page(grid([40, 210, 240], [670, 712, 760]) + turned(228, 716, 90, "Price") + PRICES),
        "Price\n\nTea 1\nMilk 2\nRice 3",
    ),
    "curved text": (
        page(
            "".join(turned(50 + 7 * n, 700 - (n - 3) ** 2 / 2, 20 - 8 * n, letter) for n, letter in enumerate("ROUND"))
        ),
        "ROUND",
    ),
    "an exponent": (raised("10", "3", " m"), "10³ m"),
    "a negative exponent": (raised("10", "-12"), "10⁻¹²"),
    "a fractional exponent": (raised("10", "2.5"), "10^2.5"),
    "a squared unit": (raised("12 m", "2"), "12 m²"),
    "an ordinal": (raised("1", "st"), "1st"),
    "a footnote before a number": (raised("", "1", "2021 estimate"), "1 2021 estimate"),
    "a compound": (page(at(50, 700, "Real-time or real-") + at(50, 688, "time")), "Real-time or real-\ntime"),
    "a ligature mapped to one letter": (
        page(
            at(50, 700, "\1eld"), to_unicode("i"), font=renamed("1 /f_i").replace("/Type ", "/ToUnicode 5 0 R /Type ")
        ),
        "field",
    ),
    "a compound of known words": (
        page(at(50, 700, "based on a market, market-") + at(50, 688, "based")),
        "based on a market, market-\nbased",
    ),
    "a document that divides no words": (
        page("".join(at(50, 700 - 12 * n, line) for n, line in enumerate(["in-", "depth", *PROSE * 8]))),
        "\n".join(["in-", "depth", *PROSE * 8]),
    ),
    "a mirrored page": (page("-1 0 0 1 612 0 cm " + ROWS), "West 7 80 9\nEast 1 23 4"),
    "a page drawn from the bottom": (page(at(50, 686, "City") + at(50, 700, "Name")), "Name\nCity"),
    "a letter as a note mark": (raised("", "a", "School"), "a School"),
    "a drop cap": (page(sized(30, 50, 688, "T") + at(69, 700, "his is") + at(69, 688, "the end")), "This is\nthe end"),
    "letters at equal steps": (
        page("".join(at(50 + 6 * n, 700, letter) for n, letter in enumerate("filing list"))),
        "filing list",
    ),
    "words that happen to have equal steps": (page(at(50, 700, "hot) -278 (and")), "hot and"),
    "a leader": (
        page(f"{at(50, 700, 'Tea')} /Span << /ActualText <FEFFFFFDFFFDFFFD> >> BDC {at(70, 700, '...')} EMC"),
        "Tea ...",
    ),
    "a fraction": (
        page(at(50, 700, "y =") + at(68, 707, "a + b") + "68 702.3 23 0.4 re f " + at(77, 693, "2")),
        "y = (a + b)/2",
    ),
    "a sum is no fraction": (page(at(68, 707, "12") + "68 702.3 12 0.4 re f " + at(68, 693, "34")), "12\n34"),
    "stacked indices": (page(at(50, 700, "x") + sized(7, 55, 705, "2") + sized(7, 55, 697, "1")), "x1^2"),
    "a cell merged over rows": (
        page(
            grid([5, 40, 210, 300], [673, 709])
            + grid([40, 300], [685, 697])
            + side_by_side(["Tea", "Milk"], ["1", "2"])
            + at(10, 688, "Food")
            + at(50, 676, "Rice) -15000 (3")
        ),
        "Food\nTea 1\nMilk 2\nRice 3",
    ),
    "a heading merged over columns": (
        page(
            grid([40, 100, 300], [680, 712])
            + grid([100, 200, 300], [680, 696])
            + at(50, 694, "Town")
            + at(110, 684, "2020")
            + at(185, 700, "Sales")
            + at(260, 684, "2021")
        ),
        "Town\nSales\n2020 2021",
    ),
    "a title drawn between its columns": (
        page(LABELS + sized(14, 200, 715, "Guests") + at(400, 700, "Ada") + at(400, 686, "Rome")),
        "Guests\nName\nCity\nAda\nRome",
    ),
    "underlined headings": (
        page(LABELS + "50 696 200 0.5 re f " + at(220, 700, "Ada") + at(220, 686, "Rome")),
        "Name Ada\nCity Rome",
    ),
    "addresses drawn line by line": (
        page("".join(at(50, 700 - 14 * n, "Ada") + at(400, 696 - 14 * n, "Bob") for n in range(4))),
        "\n".join(["Ada"] * 4 + [""] + ["Bob"] * 4),
    ),
    "labelled addresses drawn line by line": (
        page(at(50, 712, TITLE) + side_by_side(["Bill to:", "Ada", "London"], ["Ship to:", "Bob", "Paris"])),
        f"{TITLE}\nBill to: Ship to:\nAda Bob\nLondon Paris",
    ),
    "a table of words with colons in its headings": (
        page(side_by_side(["Name:", "Ada", "Bob", "Eve"], ["Role:", "Judge", "Driver", "Nurse"])),
        "Name: Role:\nAda Judge\nBob Driver\nEve Nurse",
    ),
    "a table with colons in its headings": (
        page(side_by_side(["Item:", "Tea", "Milk"], ["Price:", "1", "2"])),
        "Item: Price:\nTea 1\nMilk 2",
    ),
    "a legend beside an axis": (
        page("".join(at(50, 724 - 14 * n, str(n)) for n in range(7)) + at(300, 700, "Tea") + at(300, 686, "Milk")),
        "\n".join([*"0123456", "", "Tea", "Milk"]),
    ),
    "a tab in the margin": (
        page(grid([5, 40, 300], [50, 750]) + turned(25, 600, 90, "Tab") + PRICES + at(50, 60, "End")),
        "Tea 1\nMilk 2\nRice 3\n\nEnd\n\nTab",
    ),
    "a paragraph drawn twice": (page(2 * (at(50, 700, LEFT[0]) + at(50, 688, LEFT[1]))), "\n".join(LEFT[:2])),
    "printed in bands": (page(at(50, 700, "7) -278 (6") + at(50, 700, "7.6")), "7.6"),
    "two tables side by side": (
        page("".join(at(50 + n // 4 * 200, 700 - n % 4 * 12, f"{n}) -2000 (1{n}") for n in range(8))),
        "0 10\n1 11\n2 12\n3 13\n\n4 14\n5 15\n6 16\n7 17",
    ),
    "numbers in a Hebrew table": (
        page(at(50, 700, "\0\1) -2000 (\0\2") + at(50, 688, "\0\3) -2000 (\0\4"), to_unicode(*"בא21"), font=MAPPED),
        "א ב\n1 2",
    ),
    "text below the page": (page(LABELS + at(50, -8, "cut off")), "Name\nCity"),
    "an address on a Hebrew page": (
        page(at(50, 700, "\0\5\0\6" * 2) + at(50, 688, "\0\1\0\2\0\3\0\4\0\5\0\6"), to_unicode(*"abc םש"), font=MAPPED),
        "שםשם\nשם abc",
    ),
    "an unknown sign between digits": (
        page(COLUMNS + at(50, 40, "250*20"), font=renamed("42 /g7")),
        "\n".join([*PROSE[:3], "", *PROSE[3:], "", "250\ufffd20"]),
    ),
    "a Latin font without an encoding": (
        page(at(50, 700, "\xf1\xf9"), font="<< /Subtype /TrueType /BaseFont /Arial /FontDescriptor << /Flags 32 >> >>"),
        "æø",
    ),
    "fields": (filled_in(), "Name Ada\nCity 北京"),
    "stale fields": (filled_in("/AcroForm << /NeedAppearances true >>"), "Name Eve\nCity 北京"),
    "a tall field of one line": (
        page(at(50, 600, "Note"), entries="/Annots [<< /Subtype /Widget /FT /Tx /Rect [90 578 200 628] /V (Call) >>]"),
        "Note Call",
    ),
    "a list box without a choice": (list_box(""), "Name\nCity ☐ Rome ☐ Oslo ☐ Bern"),
    "a list box with two choices": (list_box("/V [(Rome) (no)]"), "Name\nCity ☒ Rome ☒ Oslo ☐ Bern"),
    "a list box whose drawing marks no choice": (
        list_box("/V (Bern) /AP << /N 5 0 R >>"),
        "Name\nCity ☐ Rome ☐ Oslo ☒ Bern",
    ),
    "a list that drops down": (list_box("/V (no) /Ff 131072"), "Name\nCity Oslo"),
    "hidden layer": (
        page(
            f"/OC /X BDC {ROWS} EMC {LABELS}", "<< /Type /OCG >>", catalog="/OCProperties << /D << /OFF [5 0 R] >> >>"
        ),
        "Name\nCity",
    ),
    "imitated bold": (page(at(50, 700, "bill 100") + at(50.3, 700, "bill 100")), "bill 100"),
    "letter spacing": (page("2 Tc " + at(50, 700, "WIDE TITLE")), "WIDE TITLE"),
    "digits that OCR has spread": (page("2 Tc " + at(50, 700, "Suite 300")), "Suite 300"),
    "narrow cells": (page(at(50, 700, "1) -300 (2) -300 (3")), "1 2 3"),
    "narrow cells after a label with a space": (
        page(at(50, 700, "Final scores") + at(200, 700, "1) -300 (2) -300 (3")),
        "Final scores 1 2 3",
    ),
    "accents": (page(at(50, 700, "f\xa8) 400 (ur")), "für"),
    "hyphens": (page(at(50, 700, "con-") + at(50, 688, "tract 10-") + at(50, 676, "12")), "contract 10-\n12"),
    "bitmap font": (page(at(50, 700, "o\x1b"), font=renamed("27 /a27 111 /a111")), "off"),
    "an unlisted name of a currency": (page(at(50, 700, "*12"), font=renamed("42 /dollarsign")), "$12"),
    "private characters of the font Symbol": (
        page(at(50, 700, "\0\1\0\2\0\3"), to_unicode(*"\uf0b7A\uf8e8"), font=MAPPED),
        "•A®",
    ),
    "an icon": (page(at(50, 700, "* Call us"), font=renamed("42 /handset")), "\ufffd Call us"),
    "built-in encoding": (
        page(
            at(50, 700, "\1\2"),
            stream("/Encoding 256 array dup 1 /Sigma put dup 2/uni0416 put currentfile eexec"),
            font="<< /Subtype /Type1 /BaseFont /Math /FontDescriptor << /FontFile 5 0 R >> >>",
        ),
        "ΣЖ",
    ),
}
REFUSED = {
    "no map": (page(at(50, 700, "\0A\0B"), font=composite()), "do not name their characters, first on page 1"),
    "half a map": (page(at(50, 700, "\0\1\0\2\0\3"), to_unicode(*"12"), font=MAPPED), "do not name"),
    "private characters": (page(at(50, 700, "\0\1\0\2\0\3"), to_unicode(*"1\ue001\ue002"), font=MAPPED), "do not name"),
    "numbered glyphs": (page(at(50, 700, "ab 1"), font=renamed("97 /g7 /g8")), "do not name"),
    "GBK in a Western font": (
        page(at(50, 700, "\xc4\xbf"), font=HELVETICA.replace("Helvetica", "#CB#CE")),
        "do not name",
    ),
    "a changed byte": (INVOICE.replace(b"1200", b"7200"), "damaged on page 1"),
    "a lost form": (page(LABELS + "/X Do"), "damaged on page 1"),
    "a lost page": (INVOICE.replace(b"R      ]", b"R 9 0 R]"), "damaged PDF"),
}


def read(pdf):
    command = [program("kvkeep-gateway"), "--internal-read-pdf"]
    result = subprocess.run(command, input=pdf, capture_output=True, check=False)
    return result.returncode, result.stdout.decode()


def question(pdf):
    return about("What?", file_data=base64.b64encode(pdf).decode())


def send(client, pdf, **options):
    return ask(client, question(pdf), **options)


def faults_of_readers(gateway):
    """The page faults of the gateway's finished children, which grow with each reading."""
    return int(Path(f"/proc/{gateway.process.pid}/stat").read_text().rpartition(")")[2].split()[8])


def readers(gateway):
    command = ["pgrep", "--runstates", "R,S,D", "--parent", str(gateway.process.pid)]
    return subprocess.run(command, capture_output=True, check=False).stdout.split()


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    return Sqlite(tmp_path_factory.mktemp("sqlite"))


@pytest.mark.parametrize("kind", TEXTS)
def test_the_text_arrives_as_written(kind):
    pdf, text = TEXTS[kind]
    assert read(pdf) == (0, text)


@pytest.mark.parametrize("kind", REFUSED)
def test_text_that_would_be_wrong_is_refused_once(api, database_gateway, kind):
    pdf, reason = REFUSED[kind]
    faults = set()
    for _ in range(2):
        with pytest.raises(openai.BadRequestError, match=reason):
            send(api, pdf)
        faults.add(faults_of_readers(database_gateway))
    assert len(faults) == 1


def test_a_file_that_is_cut_off_never_yields_a_part_of_its_text():
    pdf, text = TEXTS["letterhead"]
    for length in range(0, len(pdf), 37):
        code, output = read(pdf[:length])
        assert code == 3 or output == text, length


def test_a_file_is_read_again_only_after_an_erasure(api, database_gateway, engine):
    send(api, INVOICE, user="ada")
    faults = faults_of_readers(database_gateway)
    send(api, INVOICE, user="ada", store=False)
    assert "Pay 1200 euros" in engine.prompt()[0][1]
    api.files.create(file=INVOICE, purpose="user_data")
    assert faults_of_readers(database_gateway) == faults
    api.delete("/users/ada", cast_to=object)
    send(api, INVOICE)
    assert faults_of_readers(database_gateway) > faults


def test_tenants_do_not_share_what_was_read(engine, tmp_path):
    command = [program("kvkeepctl"), "token", "create", "--role", "write", "--file", tmp_path / "tokens"]
    keys = [subprocess.check_output([*command, name], text=True).strip() for name in ("ada", "bob")]
    flags = ["--tokens-file", tmp_path / "tokens"]
    with Server(*flags) as server, Gateway(engine.url, server.endpoint, *flags, *Sqlite(tmp_path).flags) as gateway:
        faults = []
        for key in keys * 2:
            with gateway.client(key) as client:
                send(client, INVOICE)
            faults.append(faults_of_readers(gateway))
    assert faults[0] < faults[1] == faults[3]


def test_endless_files_hold_up_no_other_user(api, database_gateway):
    with ExitStack() as stack:
        sockets = []
        for user in ("ada", "bob", "eve"):
            connection = stack.enter_context(closing(HTTPConnection(urlsplit(database_gateway.url).netloc)))
            body = {"model": MODEL, "user": user, "input": question(endless(user))}
            connection.request("POST", "/v1/responses", json.dumps(body), {"Content-Type": "application/json"})
            sockets.append(connection.sock)
        eventually(lambda: len(readers(database_gateway)) >= 2, every=0.1)
        assert send(api, page(LABELS), user="joe").status == "completed"
        assert not select.select(sockets, [], [], 0)[0]
    eventually(lambda: not readers(database_gateway), every=0.1)
