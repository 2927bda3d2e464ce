"""PDF, Word and HTML files, and the folders that other tools write. All texts are model-written."""

import json
import sys
import zipfile

import pytest
from matplotlib import rc_context
from matplotlib.backends.backend_pdf import PdfPages
from matplotlib.figure import Figure

from megadistill.config.data import FileSource
from megadistill.config.documents import DocumentSettings
from megadistill.migrations.files.migration import migrate
from megadistill.prepare.documents.corpus import Corpus
from megadistill.recipes.pipeline.inputs.domain_documents import find_documents

FACT = "The ferry leaves at noon."


def read(path):
    source = FileSource(path=str(path))
    assert find_documents(source) == {}
    passages = Corpus.read(source, DocumentSettings()).passages
    return [(passage.title, sentence) for passage in passages for sentence in passage.sentences]


def write_files(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content if isinstance(content, str) else json.dumps(content))


def write_pdf(file, pages):
    with rc_context({"pdf.fonttype": 42}), PdfPages(file) as pdf:
        for number, lines in enumerate(pages, start=1):
            figure = Figure(figsize=(8.5, 11))
            for index, line in enumerate(lines):
                figure.text(0.1, 0.8 - 0.016 * index, line, size=10)
            if lines:
                figure.text(0.5, 0.04, str(number), size=10)
            pdf.savefig(figure)


def test_a_pdf_is_read_across_its_lines_and_pages(tmp_path):
    first = [
        "The ferry was built in 1974 and still has its first bronze pro-",
        "peller. It carries forty cars and two hundred passengers.",
        "In winter, the last ferry of the evening calls only at",
    ]
    second = ["the old pier. Tickets are sold on board and at the", "office in the harbor."]
    write_pdf(tmp_path / "Tarn_ferry.PDF", [first, second])
    assert read(tmp_path / "Tarn_ferry.PDF") == [
        ("Tarn ferry", "The ferry was built in 1974 and still has its first bronze propeller."),
        ("Tarn ferry", "It carries forty cars and two hundred passengers."),
        ("Tarn ferry", "In winter, the last ferry of the evening calls only at the old pier."),
        ("Tarn ferry", "Tickets are sold on board and at the office in the harbor."),
    ]


def test_a_word_file_keeps_its_headings_and_tables(tmp_path, caplog):
    def paragraph(text, style="Normal"):
        return f'<w:p><w:pPr><w:pStyle w:val="{style}"/></w:pPr><w:r><w:t>{text}</w:t></w:r></w:p>'

    def row(*cells):
        return f"<w:tr>{''.join(f'<w:tc>{paragraph(cell)}</w:tc>' for cell in cells)}</w:tr>"

    namespace = 'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'
    texts = {"Title": "Tarn ferry", "toc 1": "Fares 2", "heading 1": "Fares"}
    styles = "".join(
        f'<w:style w:type="paragraph" w:styleId="{name}"><w:name w:val="{name}"/></w:style>'
        for name in texts
    )
    body = "".join(paragraph(text, style) for style, text in texts.items())
    body += f"<w:tbl>{row('Route', 'Adult', 'Child')}{row('Isle', '€9', '€4')}</w:tbl>"
    body += '<oMath xmlns="http://schemas.openxmlformats.org/officeDocument/2006/math"/>'
    with zipfile.ZipFile(tmp_path / "a.docx", "w") as archive:
        archive.writestr("word/styles.xml", f"<w:styles {namespace}>{styles}</w:styles>")
        archive.writestr(
            "word/document.xml", f"<w:document {namespace}><w:body>{body}</w:body></w:document>"
        )
    assert read(tmp_path) == [
        ("Tarn ferry > Fares", "Route: Isle; Adult: €9"),
        ("Tarn ferry > Fares", "Route: Isle; Child: €4"),
    ]
    assert "equations" in caplog.text


@pytest.mark.parametrize("encoding", ["cp1252", "utf-8", "utf-16"])
def test_a_web_page_is_read_without_its_navigation(tmp_path, encoding):
    page = """<!DOCTYPE html><meta charset="ISO-8859-1"><title>Tarn ferry</title>
        <nav><a href="/">Home</a></nav><script>let a = "<p>b</p>";</script>
        <h2>Café<a class="headerlink" href="#c">¶</a></h2>
        <p>A cup of <a href="https://example.org">tea</a> costs <del>€3</del>
        €2.<p># and &lt;b&gt; are printed on the menu.<footer>Imprint</footer>"""
    (tmp_path / "index.htm").write_text(page, encoding=encoding)
    assert read(tmp_path) == [
        ("Tarn ferry > Café", "A cup of tea costs €2."),
        ("Tarn ferry > Café", "# and <b> are printed on the menu."),
    ]


@pytest.mark.parametrize(
    ("name", "reason"), [("scan.pdf", "OCR"), ("cut.pdf", "cannot be read"), ("cut.docx", "zip")]
)
def test_an_unreadable_file_is_an_error_alone_and_among_others(tmp_path, name, reason):
    write_pdf(tmp_path / name, [[]])
    if name.startswith("cut"):
        (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:20])
    with pytest.raises(ValueError, match=f"{name}.*{reason}"):
        read(tmp_path)
    write_files(tmp_path, {"Tarn.md": FACT})
    with pytest.raises(ValueError, match=f"(?s){name}.*{reason}.*move these files"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("names", "kept"),
    [
        (["train/a.md", "test/b.md", "validation/c.md"], 1),
        (["wiki.train.txt", "wiki.test.txt"], 1),
        (["blood_test.md", "dev/setup.md", "testing.md", "staff_training.md"], 4),
        (["training.md", "evaluation.md", "testing.md", "install.md"], 4),
        (["train.md", "eval.md", "index.md", "install.md"], 4),
    ],
)
def test_the_test_split_of_a_corpus_is_left_out_but_a_topic_is_not(tmp_path, names, kept):
    facts = [f"The ferry leaves at {hour} sharp." for hour in range(len(names))]
    write_files(tmp_path, dict(zip(names, facts, strict=True)))
    assert sorted(sentence for _, sentence in read(tmp_path)) == facts[:kept]


@pytest.mark.parametrize("is_resumed", [False, True])
def test_work_of_version_0_7_keeps_the_documents_that_it_began_with(tmp_path, is_resumed):
    write_files(tmp_path, {"docs/train.md": FACT, "docs/test.md": FACT, "docs/train-2.pdf": "?"})
    write_files(tmp_path, {"work/config.yaml": "", "work/FORMAT": "7\n"})
    if is_resumed:
        migrate(tmp_path / "work")
    source = FileSource(path=str(tmp_path / "docs"))
    assert Corpus.read(source, DocumentSettings(), root=tmp_path / "work").num_documents == 2
    with pytest.raises(ValueError, match=r"train-2\.pdf"):
        Corpus.read(source, DocumentSettings(), root=tmp_path / "new")


def test_no_question_is_written_about_a_sentence_with_a_lost_character(tmp_path):
    write_files(tmp_path, {"a.md": f"The usual dose for adults is 5 \ufffdg.\n\n{FACT}"})
    corpus = Corpus.read(FileSource(path=str(tmp_path)), DocumentSettings())
    assert {corpus.passages[0].sentences[task.sentence] for task in corpus.tasks} == {FACT}


@pytest.mark.parametrize("name", ["deep.md", "deep.html"])
def test_tags_that_are_nested_too_deeply_are_reported(tmp_path, name):
    write_files(tmp_path, {name: "<div>" * sys.getrecursionlimit() + FACT})
    with pytest.raises(ValueError, match=f"{name}.*nested"):
        read(tmp_path)


def test_a_missing_converter_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "pdf_inspector", None)
    (tmp_path / "a.pdf").touch()
    with pytest.raises(ValueError, match=r"a\.pdf.*`documents` extra"):
        read(tmp_path)


@pytest.mark.parametrize(
    "others",
    [
        {
            "Tarn.json": {
                "schema_name": "DoclingDocument",
                "body": {},
                "texts": [{"text": FACT, "label": "text"}] * 9,
            },
            "Tarn.html": "<p>A copy.",
        },
        {"0f_content_list.json": [{"text": FACT, "page_idx": 0}] * 9, "layout.json": {"a": 1}},
        {"Tarn_model.json": [[{"type": "text"}]] * 9, "Tarn_origin.pdf": ""},
        {"json/Tarn.json": {"page_count": 1}},
        {"Tarn.pdf.json": [{"page": n, "text": FACT} for n in range(9)]},
        {"LICENSE.md": "Anyone may copy this.", "seeds.yml": "a: b", "talk.pptx": ""},
    ],
    ids=lambda others: next(iter(others)),
)
def test_byproducts_and_other_files_are_named_and_not_read(tmp_path, caplog, others):
    write_files(tmp_path, {"Tarn.md": FACT, "images/1.png": "", **others})
    assert read(tmp_path) == [("Tarn", FACT)]
    assert all(f".{name.rpartition('.')[2]} file" in caplog.text for name in others)
    assert ".png" not in caplog.text
    assert "Skipping" not in caplog.text


def test_a_file_with_a_generic_name_is_named_by_its_folder(tmp_path):
    write_files(tmp_path, {"Mere/auto/full.md": FACT, "Tarn/index.md": FACT})
    assert read(tmp_path) == [("Mere", FACT), ("Tarn", FACT)]


def test_questions_are_not_replaced_by_the_documents_that_they_came_from(tmp_path):
    rows = [{"question": f"When is trip {n}?", "answer": "At noon.", "page": n} for n in range(9)]
    write_files(tmp_path, {"Tarn.md": FACT, "Mere.pdf": "", "Tarn_qa.json": rows})
    assert find_documents(FileSource(path=str(tmp_path))) is None


@pytest.mark.parametrize("name", ["qna.yaml", "timetable.odt"])
def test_a_license_does_not_stand_in_for_files_that_cannot_be_read(tmp_path, name):
    write_files(tmp_path, {f"ships/{name}": "a: b", "ships/License.txt": "Anyone may copy this."})
    with pytest.raises(ValueError, match=f"{name}.*Convert"):
        Corpus.read(FileSource(path=str(tmp_path)), DocumentSettings())
