"""A document's passages say what its reader sees, or a warning names what is left out."""

import zipfile
from types import SimpleNamespace

import pytest

from megadistill.config.data import FileSource
from megadistill.config.documents import DocumentSettings
from megadistill.prepare.documents.conversion import convert
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.passages import split_document
from megadistill.prepare.documents.pdf_lines import restore_lines
from megadistill.prepare.documents.reading import Document

OFFICE = "http://schemas.openxmlformats.org"
RELATIONSHIPS = f"{OFFICE}/officeDocument/2006/relationships"
NAMESPACES = (
    f'xmlns:w="{OFFICE}/wordprocessingml/2006/main" xmlns:r="{RELATIONSHIPS}" '
    f'xmlns:mc="{OFFICE}/markup-compatibility/2006" xmlns:v="urn:schemas-microsoft-com:vml" '
    f'xmlns:c="{OFFICE}/drawingml/2006/chart" '
    'xmlns:w14="http://schemas.microsoft.com/office/word/2010/wordml"'
)


def val(**properties):
    return "".join(f'<w:{name} w:val="{value}"/>' for name, value in properties.items())


def tag(name, *children, **attributes):
    written = "".join(f' w:{key}="{value}"' for key, value in attributes.items())
    return f"<w:{name}{written}>{''.join(children)}</w:{name}>"


def run(text, properties="", **values):
    content = text if text.startswith("<") else f'<w:t xml:space="preserve">{text}</w:t>'
    return tag("r", tag("rPr", properties, val(**values)), content)


def paragraph(*parts, properties=""):
    runs = (part if part.startswith("<") else run(part) for part in parts)
    return tag("p", tag("pPr", properties), *runs)


def item(text, level=0, number=1, mark=""):
    return paragraph(text, properties=tag("numPr", val(ilvl=level, numId=number)) + mark)


def field(instruction, result=None, form=""):
    parts = [tag("fldChar", form, fldCharType="begin"), tag("instrText", instruction)]
    parts += [tag("fldChar", fldCharType="separate"), result] if result else []
    return "".join(map(run, [*parts, tag("fldChar", fldCharType="end")]))


def style(name, *children, kind="paragraph"):
    return tag("style", val(name=name), *children, type=kind, styleId=name.replace(" ", ""))


def level(index, form, text, start=1):
    return tag("lvl", val(start=start, numFmt=form, lvlText=text), ilvl=index)


def row(*cells, properties=""):
    return tag("tr", tag("trPr", properties), *(tag("tc", paragraph(cell)) for cell in cells))


def text_box(shape, text):
    content = f"<v:textbox>{tag('txbxContent', paragraph(text))}</v:textbox>"
    return tag("pict", f'<v:{shape} style="width:200pt;height:40pt">{content}</v:{shape}>')


PARTS = {
    "styles": style("Note", tag("rPr", val(vanish=1)), kind="character")
    + style("Old", tag("rPr", val(dstrike=1)), kind="character")
    + style("Older", val(basedOn="Old"), kind="character")
    + style("Power", tag("rPr", val(vertAlign="superscript")), kind="character")
    + style("Draft", tag("rPr", val(vanish=1)))
    + style("Step", tag("pPr", tag("numPr", val(numId=1))))
    + style("heading 1")
    + style("heading 2", tag("pPr", tag("numPr", val(numId=3)))),
    "numbering": tag(
        "abstractNum",
        level(0, "decimal", "%1."),
        level(1, "lowerLetter", "(%2)"),
        level(2, "lowerRoman", "%1.%2.%3"),
        abstractNumId=0,
    )
    + tag("abstractNum", level(0, "upperRoman", "Article %1", start=4), abstractNumId=1)
    + tag("num", val(abstractNumId=0), numId=1)
    + tag("num", val(abstractNumId=0), tag("lvlOverride", val(startOverride=7), ilvl=0), numId=2)
    + tag("num", val(abstractNumId=1), numId=3),
    "footnotes": tag("footnote", paragraph("Members only."), id=2),
    "header": paragraph("Corvo kettle"),
    "footer": paragraph("Page ", field("PAGE", "1"), " of ", field("NUMPAGES", "1"), " | 230 V"),
}
HEADING = val(pStyle="heading1")
MARGINS = "".join(
    f'<w:{kind}Reference w:type="default" r:id="{kind}"/>' for kind in ("header", "footer")
)
WORD_CASES = {
    "simple field": (
        paragraph("It is ", tag("fldSimple", run("30"), instr="DOCPROPERTY Days"), " days."),
        "It is 30 days.",
    ),
    "complex field": (paragraph("It is ", field("DOCPROPERTY Days", "30"), "."), "It is 30."),
    "drop-down field": (
        paragraph(
            "Size: ",
            field(
                "FORMDROPDOWN",
                form=tag("ffData", tag("ddList", val(result=1, listEntry="S"), val(listEntry="M"))),
            ),
        ),
        "Size: M",
    ),
    "ruby": (
        paragraph(
            run(tag("ruby", tag("rt", run("とうきょう")), tag("rubyBase", run("東京")))), "へ"
        ),
        "東京へ",
    ),
    "ruby field": (paragraph(field(r"EQ \* jc2 \o\ad(\s\up 9(きょう),京)"), "へ"), "京へ"),
    "struck": (
        paragraph(run("50 ", dstrike=1), run("40 ", rStyle="Older"), run("20", strike="off")),
        "20",
    ),
    "hidden": (
        paragraph("Five days.", run(" Or six.", vanish=1), run(" Or ten.", rStyle="Note"))
        + paragraph("Ask Legal.", run("Shown.", vanish=0), properties=val(pStyle="Draft")),
        "Five days. Shown.",
    ),
    "tracked changes": (
        paragraph(
            "Take ",
            tag("del", run(tag("delText", "50"))),
            tag("ins", run("20")),
            tag("moveFrom", run(" daily")),
            properties=tag("rPr", tag("del")),
        )
        + paragraph(" mg", tag("moveTo", run(" daily"))),
        "Take 20 mg daily",
    ),
    "interrupted list": (
        item("Open.") + item("Wait.") + paragraph("It is hot.") + item("Close."),
        "1. Open. 2. Wait. It is hot. 3. Close.",
    ),
    "nested list": (
        item("A") + item("B", 1) + item("C", 1) + item("D", 2) + item("E") + item("F", 1),
        "1. A - (a) B - (b) C - 1.b.i D 2. E - (a) F",
    ),
    "restarted list": (
        paragraph("A", properties=val(pStyle="Step")) + item("B", number=2) + item("C", number=2),
        "1. A 7. B 8. C",
    ),
    "deleted item": (
        item("A")
        + item(tag("del", run(tag("delText", "B"))), mark=tag("rPr", tag("del")))
        + item("C"),
        "1. A 2. C",
    ),
    "numbered heading": (
        paragraph("Fees", properties=val(pStyle="heading2")),
        "### Article IV Fees",
    ),
    "text box": (
        paragraph(
            "Careful.",
            run(
                f'<mc:AlternateContent><mc:Choice Requires="w14">{text_box("oval", "Hot.")}'
                f"</mc:Choice><mc:Fallback>{text_box('oval', 'Hot.')}</mc:Fallback>"
                "</mc:AlternateContent>"
            ),
        ),
        "Careful. Hot.",
    ),
    "content controls": (
        paragraph(
            tag(
                "sdt",
                tag("sdtPr", '<w14:checkbox><w14:checked w14:val="1"/></w14:checkbox>'),
                tag("sdtContent", run("☒")),
            ),
            tag("sdt", tag("sdtContent", run(" Pets"))),
            tag("sdt", tag("sdtPr", tag("showingPlcHdr")), tag("sdtContent", run("Click here."))),
        ),
        "☑ Pets",
    ),
    "symbols": (
        paragraph(
            run(tag("sym", font="Symbol", char="F0B1")),
            "50 ",
            run("m", tag("rFonts", ascii="Symbol", hAnsi="Symbol")),
            "g",
        ),
        "±50 μg",
    ),
    "superscripts": (
        paragraph("10", run("3", rStyle="Power"), " or 2", run("n", vertAlign="superscript")),
        "10^3 or 2^n",
    ),
    "breaks": (
        paragraph("1", run(tag("cr")), "2", run(tag("br", type="page")), tag("dir", run("3"))),
        "1 2 3",
    ),
    "skipped cell": (
        tag("tbl", row("Route", "Fare"), row("€9", properties=val(gridBefore=1))),
        "| Route | Fare | | - | - | | | €9 |",
    ),
    "footnote": (
        paragraph("It is free.", run(tag("footnoteReference", id=2)))
        + paragraph("Pets", properties=HEADING),
        "It is free.[1] [1] Members only. ## Pets",
    ),
    "header and footer": (
        paragraph("Care", properties=HEADING) + paragraph("Rinse it.") + tag("sectPr", MARGINS),
        "## Care Corvo kettle 230 V Rinse it.",
    ),
}


def write_word(file, body):
    def relationships(targets):
        links = "".join(
            f'<Relationship Id="{kind}" Type="{RELATIONSHIPS}/{kind}" Target="{target}"/>'
            for kind, target in targets.items()
        )
        return f'<Relationships xmlns="{OFFICE}/package/2006/relationships">{links}</Relationships>'

    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("_rels/.rels", relationships({"officeDocument": "word/document.xml"}))
        archive.writestr(
            "word/_rels/document.xml.rels", relationships({name: f"{name}.xml" for name in PARTS})
        )
        for name, content in {**PARTS, "document": tag("body", body)}.items():
            root = {"header": "hdr", "footer": "ftr"}.get(name, name)
            archive.writestr(f"word/{name}.xml", f"<w:{root} {NAMESPACES}>{content}</w:{root}>")
    return file


@pytest.mark.parametrize("case", WORD_CASES)
def test_a_word_file_is_read_as_word_shows_it(tmp_path, caplog, case):
    body, expected = WORD_CASES[case]
    assert " ".join(convert(write_word(tmp_path / "a.docx", body)).split()) == expected
    assert not caplog.text


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (run(tag("drawing", "<c:chart/>")), "charts"),
        (field(r"EQ \f(1,2)"), "EQ fields"),
        (run(tag("sym", font="Marlett", char="F061")), "Marlett"),
        (tag("subDoc"), "w:subDoc"),
    ],
)
def test_content_that_a_word_file_loses_is_named(tmp_path, caplog, content, named):
    assert convert(write_word(tmp_path / "a.docx", paragraph("See", content))) == "See"
    assert named in caplog.text
    assert "a.docx" in caplog.text


def write_pdf(file, pages):
    """Write pages of Helvetica, each a list of texts with their positions in points."""
    kids = " ".join(f"{4 + 2 * n} 0 R" for n in range(len(pages)))
    objects = [
        "<</Type/Catalog/Pages 2 0 R>>",
        f"<</Type/Pages/Count {len(pages)}/Kids[{kids}]>>",
        "<</Type/Font/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>",
    ]
    for texts in pages:
        stream = "".join(f"BT /F 11 Tf {x} {y} Td ({text}) Tj ET\n" for x, y, text in texts if text)
        objects.append(
            "<</Type/Page/Parent 2 0 R/MediaBox[0 0 612 792]/Resources<</Font<</F 3 0 R>>>>"
            f"/Contents {len(objects) + 2} 0 R>>"
        )
        objects.append(f"<</Length {len(stream)}>>\nstream\n{stream}\nendstream")
    content = "%PDF-1.4\n"
    table = f"xref\n0 {len(objects) + 1}\n0000000000 65535 f \n"
    for number, one in enumerate(objects, start=1):
        table += f"{len(content):010d} 00000 n \n"
        content += f"{number} 0 obj\n{one}\nendobj\n"
    trailer = f"trailer<</Size {len(objects) + 1}/Root 1 0 R>>\nstartxref\n{len(content)}\n%%EOF"
    file.write_text(content + table + trailer)
    return file


def lines(*texts):
    return [(72, 710 - 14 * number, text) for number, text in enumerate(texts)]


def prose(name):
    return [f"The {name} has passed test {letter} of the safety standard." for letter in "ABCD"]


def passages(path):
    return Corpus.read(FileSource(path=str(path)), DocumentSettings()).passages


@pytest.mark.parametrize("years", [(2, 5, 1, 3, 7, 4), (2, 2, 5, 2, 2, 2)])
@pytest.mark.parametrize("suffix", [".pdf", ".txt"])
def test_values_at_the_end_of_pages_are_kept_and_footers_are_not(tmp_path, caplog, years, suffix):
    names = ("kettle", "toaster", "blender", "mixer", "grill", "oven")
    pages = [
        [*lines(*prose(name), "", f"Warranty in years: {value}"), (72, 40, f"Corvo Ltd | {n + 3}")]
        for n, (name, value) in enumerate(zip(names, years, strict=True))
    ]
    file = tmp_path / f"catalog{suffix}"
    if suffix == ".pdf":
        write_pdf(file, pages)
    else:
        file.write_text("\f".join("\n".join(text for *_, text in page) for page in pages))
    text = " ".join(" ".join(passage.text for passage in passages(file)).split())
    after = [part.partition("Warranty in years: ")[2][:1] for part in text.split("test D")[1:]]
    assert after == list(map(str, years))
    assert "Ltd | 4" not in text
    assert not caplog.text


def test_a_last_value_that_equals_its_page_number_is_kept(tmp_path):
    pages = [lines(*prose(name), "", "Guests", "", value) for name, value in ("A1", "B2", "C9")]
    text = convert(write_pdf(tmp_path / "a.pdf", pages))
    assert [part.split()[0] for part in text.split("Guests")[1:]] == ["1", "2", "9"]


def test_text_that_is_missing_from_a_table_is_reported_instead_of_misplaced():
    table = "|Part|Count|\n|---|---|\n|Bolt||\n|Nut|8|\n"
    cells = [("Part", 600), ("Count", 600), ("Bolt", 580), ("12", 580), ("Nut", 560), ("8", 560)]
    restored = restore_lines(table, [SimpleNamespace(text=text, page=1, y=y) for text, y in cells])
    assert restored.markdown == table
    assert [one.text for one in restored.unplaced] == ["12"]


def test_a_missing_number_is_not_confused_with_the_same_one_elsewhere():
    texts = [("Parts", 700), ("Boxes", 680), ("Screws in the small box:", 600), ("4", 600)]
    texts += [("4", 500), ("bolts are in the large box.", 500)]
    items = [SimpleNamespace(text=text, page=1, y=y) for text, y in texts]
    markdown = "Parts Boxes Screws in the small box:\n\n# Bolts\n\n4 bolts are in the large box."
    assert restore_lines(markdown, items).markdown == markdown.replace("box:", "box: 4")


@pytest.mark.parametrize(
    ("middle", "expected"),
    [
        (["Maximum number of guests", "", "12"], "Maximum number of guests 12"),
        (["The hall has room for a total of", "", "12", "", "guests."], "a total of 12 guests."),
        (["The hall has room for all of the", "", "Hall 7", "", "guests."], "Hall 7"),
    ],
)
def test_a_line_of_its_own_in_a_pdf_is_kept(tmp_path, caplog, middle, expected):
    page = lines(*prose("room 12"), "", *middle, "", *prose("hall"))
    file = write_pdf(tmp_path / "a.pdf", [[*page, (300, 40, "1")]])
    text = " ".join(" ".join(passage.text for passage in passages(file)).split())
    assert expected in text
    assert text.endswith("standard.")
    assert not caplog.text


@pytest.mark.parametrize(
    ("html", "expected"),
    [
        ("<ruby>東京<rp>(<rt>とうきょう<rp>)</ruby>へ", "東京へ"),
        ("<strike>50</strike> <b style='text-decoration: line-through'>40</b> 20 mg", "20 mg"),
        ("<style>.c1{text-decoration:line-through}</style><b class=c1>50</b> 20 mg", "20 mg"),
        ("Five days.<b hidden>Six.</b><b style='display:none'>Ten.</b>", "Five days."),
        ("<a aria-controls=a>Why</a> <span id=a hidden>not?</span>", "Why not?"),
        ("<style>.a{display:none} .a.on{display:block}</style><p class='a on'>Yes.", "Yes."),
        ("<style>@media print{.a{display:none}}</style><p class=a>Yes.", "Yes."),
        ("<ol start=3><li>A<li value=7>B<li>C</ol>", "3. A 7. B 8. C"),
        ("<ol type=a reversed><li>Go<li>Stop</ol>", "b. Go a. Stop"),
        ("<p><input type=checkbox checked> Pets <input type=checkbox> Cars", "☑ Pets ☐ Cars"),
        ("2<sup>n</sup>, 101<sub>2</sub>, H<sub>2</sub>O, 1<sup>st</sup>", "2^n, 101_2, H2O, 1st"),
        ("<math><mfrac><mn>1</mn><mn>2</mn></mfrac></math> cup", "1/2 cup"),
        ("It is x<sup>a</sup>, says Corvo<sup>TM</sup>.", "It is x^a, says CorvoTM."),
        ("<p>1. Mai<p>1. Juni", "1. Mai 1. Juni"),
        ("Type ~~a~~.", "Type ~~a~~."),
    ],
)
def test_a_web_page_is_read_as_a_browser_shows_it(tmp_path, caplog, html, expected):
    (tmp_path / "a.html").write_text(f"<!DOCTYPE html>{html}")
    assert " ".join(passages(tmp_path)[0].body.split()) == expected
    assert not caplog.text


def test_the_hidden_sentences_of_a_site_get_one_warning(tmp_path, caplog):
    for name in ("a.html", "b.html"):
        (tmp_path / name).write_text("<p>Is it free?<p hidden>It costs nine euros a month.")
    assert {passage.body for passage in passages(tmp_path)} == {"Is it free?"}
    (warning,) = caplog.messages
    assert "2 page" in warning
    assert "nine euros" in warning


@pytest.mark.parametrize(
    ("markdown", "expected"),
    [
        ("Take ~~50~~ <del>40</del> <s>30</s> 20 mg.", "Take 20 mg."),
        ("It starts with <s> and `~~a~~`.", "It starts with <s> and `~~a~~`."),
        ("1. Open.\n1. Wait.\n1. Close.", "1. Open. 2. Wait. 3. Close."),
        ("It is insured.[^1]\n\n[^1]: Optional", "It is insured.[^1] [^1]: Optional"),
        ("| Key | Use |\n|-|-|\n| A | on | off |", r"| Key | Use | | - | - | | A | on \| off |"),
        ("It is 101<sub>2</sub> or 2<sup>n</sup>.", "It is 101_2 or 2^n."),
        ("10<sup>&minus;3</sup>, 10<SUP>3</SUP>, 2<sup><i>n</i></sup>", "10^\u22123, 10^3, 2^n"),
        ("Ask <supplier>Corvo</supplier>.", "Ask <supplier>Corvo</supplier>."),
        (
            "- | Key | Use |\n  |-|-|\n  | A | on | <!-- off -->",
            "| Key | Use | | - | - | | A | on |",
        ),
    ],
)
def test_markdown_keeps_its_meaning(markdown, expected):
    (passage,) = split_document(Document(name="a", text=markdown, is_markdown=True), 1200)
    assert " ".join(passage.body.split()) == expected


def test_the_numbers_of_a_plain_text_are_not_counted_again():
    (passage,) = split_document(Document(name="a", text="1. Mai\n1. Juni"), 1200)
    assert passage.body.split() == ["1.", "Mai", "1.", "Juni"]


def test_a_sentence_that_the_html_of_a_markdown_file_hides_is_named(tmp_path, caplog):
    (tmp_path / "a.md").write_text("Is it free?\n\n<div hidden>It costs ten euros a year.</div>")
    assert [passage.body for passage in passages(tmp_path)] == ["Is it free?"]
    assert "ten euros" in caplog.text


@pytest.mark.parametrize(
    ("names", "start", "titles"),
    [
        ("corvo-kettle/a.md tavi/a.md", "# Care\n", ["corvo kettle > Care", "tavi > Care"]),
        ("corvo/care.md tavi/fees.md", "", ["corvo > care", "tavi > fees"]),
        ("corvo/docs/v1/care.md", "# Care\n", ["corvo > v1 > Care"]),
        ("corvo/care.md", "# Corvo care\n", ["Corvo care"]),
        ("eu/care.md us/care.md", "# Care\n", ["eu > Care", "us > Care"]),
        ("100.md 200.md", "# Care\n", ["100 > Care", "200 > Care"]),
        ("corvo.md tavi.md", "---\ntitle: Care\n---\n", ["corvo > Care", "tavi > Care"]),
        (
            "corvo/index.html tavi/index.html",
            "<title>Care</title>",
            ["corvo > Care", "tavi > Care"],
        ),
    ],
)
def test_the_path_of_a_file_names_its_subject(tmp_path, names, start, titles):
    for years, name in enumerate(names.split()):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{start}The warranty lasts {years} years.")
    assert [passage.title for passage in passages(tmp_path)] == titles
