"""Text that a reader of the page cannot see is never taught. All texts are model-written."""

import io

import numpy as np
import pytest
from matplotlib import rc_context
from matplotlib.figure import Figure
from matplotlib.patches import Rectangle
from PIL import Image

from megadistill.prepare.documents.conversion import convert
from tests.prepare import test_document_fidelity as fidelity
from tests.prepare.test_document_fidelity import paragraph, passages, run, style, tag, val

FACT = "The usual dose for adults is 5 mg, and it is taken once a day."
OTHER = "The other dose for adults is 500 mg a day."


def text_of(file):
    return " ".join(" ".join(passage.text for passage in passages(file)).split())


def check(file, caplog, *, is_shown):
    text = text_of(file)
    assert FACT in text
    assert ("500" in text) == is_shown, text
    assert bool(caplog.text) != is_shown


def write_pdf(file, stream, form=""):
    """Write a page with `stream`, which may draw the form `/X` and use the clear state `/G`."""
    stream = f"BT /F 11 Tf 72 700 Td ({FACT}) Tj ET\n{stream}"
    resources = "/Resources<</Font<</F 3 0 R>>/ExtGState<</G<</ca 0>>>>/Properties<</L 7 0 R>>"
    objects = [
        "<</Type/Catalog/Pages 2 0 R/OCProperties<</OCGs[7 0 R]/D<</OFF[7 0 R]>>>>>>",
        "<</Type/Pages/Count 1/Kids[4 0 R]>>",
        "<</Type/Font/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>",
        f"<</Type/Page/Parent 2 0 R/MediaBox[0 0 612 792]{resources}/XObject<</X 6 0 R>>>>"
        "/Contents 5 0 R>>",
        f"<</Length {len(stream)}>>\nstream\n{stream}\nendstream",
        f"<</Subtype/Form/BBox[0 0 612 792]{resources}>>/Length {len(form)}>>\nstream\n{form}\n"
        "endstream",
        "<</Type/OCG/Name(Layer)>>",
    ]
    content = "%PDF-1.5\n"
    table = f"xref\n0 {len(objects) + 1}\n0000000000 65535 f \n"
    for number, one in enumerate(objects, start=1):
        table += f"{len(content):010d} 00000 n \n"
        content += f"{number} 0 obj\n{one}\nendobj\n"
    trailer = f"trailer<</Size {len(objects) + 1}/Root 1 0 R>>\nstartxref\n{len(content)}\n%%EOF"
    file.write_text(content + table + trailer)
    return file


LINE = f"BT /F 11 Tf 72 600 Td ({OTHER}) Tj ET"
BOX = "60 590 400 30 re f"


@pytest.mark.parametrize(
    ("stream", "is_shown"),
    [
        (f"1 g {LINE}", False),
        (f"0 0 0 0 k {LINE}", False),
        (f"0.98 0.98 0.97 rg {LINE}", False),
        (f"0 0 0.5 rg {BOX} {LINE}", False),
        (f"3 Tr {LINE}", False),
        (f"/G gs {LINE}", False),
        (f"{LINE} 1 g {BOX}", False),
        (f"{LINE} {BOX}", False),
        (f"0 0 9 9 re W n {LINE}", False),
        (f"/OC /L BDC {LINE} EMC", False),
        (f"1 0 0 1 0 400 cm {LINE}", False),
        (f"0.1 0 0 0.1 0 300 cm {LINE}", False),
        (LINE.replace("11 Tf", "1 Tf"), False),
        (f"1 g {LINE.replace('600', '698')}", False),
        (LINE.replace("11 Tf", "0 Tf"), False),
        (f"0.01 Tz {LINE}", False),
        (f"{LINE} 1 g {BOX} 0 g {LINE.replace(OTHER, OTHER.replace('500', '7'))}", False),
        (f"0.2 g {BOX} 1 g {LINE}", True),
        (f"0.7 g {LINE}", True),
        (f"1 g 1 Tr {LINE}", True),
        (f"BT /F 1 Tf 11 0 0 11 72 600 Tm ({OTHER}) Tj ET", True),
    ],
)
@pytest.mark.parametrize("in_form", [False, True])
def test_a_pdf_gives_only_what_it_paints(tmp_path, caplog, stream, is_shown, in_form):
    streams = ("1 0 0 1 5 0 cm /X Do", stream) if in_form else (stream,)
    check(write_pdf(tmp_path / "a.pdf", *streams), caplog, is_shown=is_shown)


def test_a_hidden_word_is_removed_from_the_middle_of_a_line(tmp_path):
    stream = "BT /F 11 Tf 72 600 Td (Children take 2) Tj 1 g (00) Tj 0 g ( mg a day.) Tj ET"
    assert text_of(write_pdf(tmp_path / "a.pdf", stream)).endswith("Children take 2 mg a day.")


def test_a_page_with_an_inline_image_is_still_read_without_its_hidden_text(tmp_path, caplog):
    lines = [f"BT /F 11 Tf 72 {500 - 15 * n} Td (Ferry {n} is late.) Tj ET" for n in range(12)]
    stream = f"{' '.join(lines)} q BI /W 1 /H 1 /BPC 8 /CS /G ID a EI Q 1 g {LINE}"
    check(write_pdf(tmp_path / "a.pdf", stream), caplog, is_shown=False)


def figure_with(**properties):
    figure = Figure(figsize=(8.5, 11))
    figure.text(0.1, 0.8, FACT, size=10)
    figure.add_artist(Rectangle((0.05, 0.48), 0.9, 0.05, color="navy"))
    figure.text(0.1, properties.pop("y", 0.7), OTHER, **{"size": 10, **properties})
    return figure


@pytest.mark.parametrize(
    ("properties", "is_shown"),
    [
        ({"color": "white"}, False),
        ({"alpha": 0.01}, False),
        ({"size": 1}, False),
        ({"color": "navy", "y": 0.5}, False),
        ({"color": "white", "y": 0.5}, True),
    ],
)
@pytest.mark.parametrize("font", [3, 42])
def test_a_pdf_from_matplotlib_gives_what_it_shows(tmp_path, caplog, properties, is_shown, font):
    with rc_context({"pdf.fonttype": font}):
        figure_with(**properties).savefig(tmp_path / "a.pdf")
    check(tmp_path / "a.pdf", caplog, is_shown=is_shown)


def test_a_scan_with_a_text_layer_is_refused_instead_of_read_as_empty(tmp_path):
    picture = io.BytesIO()
    figure_with().savefig(picture, dpi=100)
    scan = Figure(figsize=(8.5, 11), dpi=100)
    scan.figimage(np.asarray(Image.open(picture)))
    scan.text(0.1, 0.8, FACT, size=10, alpha=0)
    with rc_context({"pdf.fonttype": 42}):
        scan.savefig(tmp_path / "a.pdf")
    with pytest.raises(ValueError, match=r"a\.pdf.*OCR"):
        convert(tmp_path / "a.pdf")


WHITE = run(OTHER, color="FFFFFF")
NAVY = tag("shd", val="clear", fill="1F3864")
STYLES = (
    style("Pale", tag("rPr", val(color="FEFEFE")))
    + style("Paler", val(basedOn="Pale"))
    + style("Banner", tag("pPr", NAVY), val(basedOn="Pale"))
    + style("Small", tag("rPr", val(sz=2)), kind="character")
    + style("Grid", tag("tblStylePr", tag("tcPr", NAVY), type="firstRow"), kind="table")
)


def table(content, cell="", properties=""):
    return tag("tbl", tag("tblPr", properties), tag("tr", tag("tc", tag("tcPr", cell), content)))


def shape(attributes, content):
    box = f"<v:textbox>{tag('txbxContent', paragraph(content))}</v:textbox>"
    return paragraph(run(tag("pict", f"<v:rect {attributes}>{box}</v:rect>")))


@pytest.mark.parametrize(
    ("body", "is_shown"),
    [
        (paragraph(WHITE), False),
        (paragraph(OTHER, properties=val(pStyle="Paler")), False),
        (paragraph(run(OTHER, rStyle="Small")), False),
        (paragraph(run(OTHER, color="000000", highlight="black")), False),
        (paragraph(run(OTHER, "<w14:textFill><w14:noFill/></w14:textFill>")), False),
        (table(paragraph(run(OTHER, color="1F3864")), NAVY), False),
        (table(paragraph(WHITE), tag("shd", val="clear", fill="auto")), False),
        (shape("", WHITE), False),
        (shape('style="visibility:hidden"', OTHER), False),
        (shape('fillcolor="#4472c4 [3204]"', WHITE), True),
        (paragraph(run(OTHER, NAVY, color="FFFFFF")), True),
        (paragraph(OTHER, properties=val(pStyle="Banner")), True),
        (paragraph(run(OTHER, color="auto"), properties=val(pStyle="Pale")), True),
        (table(paragraph(WHITE), NAVY), True),
        (table(paragraph(WHITE), properties=val(tblStyle="Grid")), True),
        (shape('style="z-index:-1" fillcolor="navy"', "Notes") + paragraph(WHITE), True),
    ],
)
def test_a_word_file_gives_only_what_it_shows(tmp_path, caplog, monkeypatch, body, is_shown):
    monkeypatch.setitem(fidelity.PARTS, "styles", STYLES)
    file = fidelity.write_word(tmp_path / "a.docx", paragraph(FACT) + body)
    check(file, caplog, is_shown=is_shown)


HIDING_STYLES = [
    "color: #FFF",
    "color: rgb(254 254 254)",
    "color: hsl(0, 0%, 100%)",
    "color: transparent",
    "color: navy; background: navy",
    "--ink: white; color: var(--ink)",
    "opacity: 0",
    "font-size: 0",
    "font-size: .1em",
    "font: 1px/1 serif",
    "visibility: collapse",
    "DISPLAY : None !important",
    "position: absolute; left: -9999px",
    "text-indent: -999em",
    "margin-left: -9999px",
    "max-height: 0; overflow: hidden",
    "position: absolute; clip: rect(0, 0, 0, 0)",
    "transform: scale(0)",
]
PAGES = [
    *((f'<p>Ask. <span style="{css}"><b>TEXT</b></span></p>', False) for css in HIDING_STYLES),
    ("Ask. <font color=white>TEXT</font>", False),
    ("<div hidden>\n\n# Dose\n\nTEXT\n\n</div>", False),
    ("<style>#a p {color: white}</style>\n\n<div id=a>\n\n<p>TEXT</p>\n\n</div>", False),
    ("<style>.a {color: white} p {color: black}</style>\n\n<p class=a>TEXT</p>", False),
    ("<style>@media screen {.a {display: none}}</style>\n\nAsk. <i class=a>TEXT</i>", False),
    ("<style>.a {display: block}</style><p class=a style='display: none'>TEXT</p>", False),
    ("<style>.a {color: white} .b {background: #123}</style><p class='a b'>TEXT</p>", True),
    ("<div style='background: navy'>\n\n<p style='color: white'>TEXT</p>\n\n</div>", True),
    ("<table><tr bgcolor=000080><td><font color=white>TEXT</font></table>", True),
    ("<p style='background: url(sea.jpg); color: white'>TEXT</p>", True),
    ("<div style='font-size: 0'><p style='font-size: 1rem'>TEXT</p></div>", True),
    ("<div style='visibility: hidden'><p style='visibility: visible'>TEXT</p></div>", True),
    ("<style>.a {display: none} .a.on {display: block}</style><p class=a>TEXT</p>", True),
    ("<style>p {opacity: 0; animation: appear 1s forwards}</style><p>TEXT</p>", True),
    ("<p style='position: absolute; left: 50%; margin-left: -500px'>TEXT</p>", True),
    ("<p style='float: left; margin-left: -100%'>TEXT</p>", True),
    ("<style>.a {max-height: 0; overflow: hidden; transition: 1s}</style><p class=a>TEXT", True),
    ("<style>.a {display: none; transition: 1s}</style><p class=a>TEXT</p>", False),
    ("<style>p::before {display: none} a:hover {color: white}</style><p><a>TEXT</a></p>", True),
]


@pytest.mark.parametrize(("html", "is_shown"), PAGES)
@pytest.mark.parametrize("suffix", ["html", "md"])
def test_html_gives_only_what_a_browser_shows(tmp_path, caplog, html, is_shown, suffix):
    file = tmp_path / f"a.{suffix}"
    file.write_text(f"{html.replace('TEXT', f'{OTHER} {tmp_path.name}')}\n\n<p>{FACT}</p>")
    check(file, caplog, is_shown=is_shown)


def test_the_style_sheet_beside_a_page_is_applied(tmp_path, caplog):
    (tmp_path / "site.css").write_text("body {background: #111; color: #fff} .a {color: #111}")
    page = f"<link rel=stylesheet href='site.css?v=2'><p>{FACT}<p class=a>{OTHER}"
    (tmp_path / "a.html").write_text(page)
    check(tmp_path / "a.html", caplog, is_shown=False)


def test_markdown_may_quote_html_that_would_hide_text(tmp_path, caplog):
    text = f"Write `<div hidden>`<br>or\n\n```html\n<div hidden>\n```\n\n{FACT} {OTHER}"
    (tmp_path / "a.md").write_text(text)
    check(tmp_path / "a.md", caplog, is_shown=True)


@pytest.mark.parametrize("suffix", ["txt", "md", "html"])
def test_invisible_characters_and_comments_are_removed(tmp_path, suffix):
    tags = "".join(chr(0xE0000 + ord(letter)) for letter in OTHER)
    persian = "\u0645\u06cc\u200c\u0631\u0648\u0645"
    text = f"{FACT}{tags}&#xE0041;\u2062\u200c\u200d\u200c <!-- {OTHER} -->{persian}"
    (tmp_path / f"a.{suffix}").write_text(text)
    assert passages(tmp_path)[0].body == f"{FACT} {persian}"
