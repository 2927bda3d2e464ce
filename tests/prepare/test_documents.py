"""Reading documents, splitting them, and telling them from prompts. All texts are model-written."""
# ruff: noqa: RUF001 - several scripts

import json
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from megadistill.config.data import FileSource, PoolConfig
from megadistill.config.documents import DocumentSettings
from megadistill.data.sources import read_pool
from megadistill.prepare.documents import grounding
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.passages import split_document
from megadistill.prepare.documents.reading import Document, read_documents
from megadistill.recipes.pipeline.inputs.domain_documents import find_documents
from tests.helpers.parsers import Page

PROSE = (
    "The Orla dam was built by Dr. J. Keel in 1931. It holds 4.5 million liters of water. The dam "
    "is not open to visitors. Its turbines supply the town of Brenn with power all year round."
)
MANUAL = """\
---
title: "Pump X"
---
## Setup
```sh
# not a heading

pump --start
```
Sizes
-----
[site]: https://example.org

| Model | Weight |
| --- | --- |
| Alpha | 12 kg |
| Beta | 30 kg |
## Empty
"""


def split(text, limit=1200):
    return list(split_document(Document(name="d", text=text, is_markdown=True), limit))


def read(path, **settings):
    return list(read_documents(FileSource(path=str(path)), DocumentSettings(**settings)))


def source_of(folder, rows, **settings):
    (folder / "d.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return FileSource(path=str(folder / "d.jsonl"), **settings)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_passages_follow_the_structure_of_markdown(newline):
    code, table, empty = split(MANUAL.replace("\n", newline))
    assert code.text == "Pump X > Setup\n\n```sh\n# not a heading\n\npump --start\n```"
    assert table.title == "Pump X > Sizes"
    assert table.sentences == ("Model: Alpha; Weight: 12 kg", "Model: Beta; Weight: 30 kg")
    assert empty.body == "Empty"


@pytest.mark.parametrize(
    "unit", [f"{PROSE} ", "水坝建于一九三一年。", "เขื่อนสร้างขึ้น", "- an item\n", "x"]
)
def test_long_prose_is_split_without_losing_or_repeating_a_character(unit):
    text = unit * (2000 // len(unit))
    passages = split(text, 200)
    assert max(len(one.body.encode()) for one in passages) <= 200
    for parts in ([p.body for p in passages], [s for p in passages for s in p.sentences]):
        assert "".join("".join(parts).split()) == "".join(text.split())


@pytest.mark.parametrize("name", ["README.md", "CONTRIBUTING.md", "docs/data.md"])
def test_every_visible_letter_of_a_real_page_is_kept_in_order(name):
    text = (Path(__file__).parents[2] / name).read_text(encoding="utf-8")
    kept = iter("".join(passage.text for passage in split(text, 300)))
    (visible,) = Page(f"<main>{MarkdownIt().render(text)}</main>").texts("main")
    assert all(character in kept for character in visible if character.isalnum())


@pytest.mark.parametrize(("start", "end"), [("| A | B |\n| - | - |\n", ""), ("```py\n", "```")])
def test_each_part_of_a_long_table_or_code_block_is_complete(start, end):
    lines = [f"| {n} | row |" for n in range(60)]
    bodies = [one.body for one in split(start + "\n".join([*lines, end]), 200)]
    assert len(bodies) > 3
    assert all(body.startswith(start) and body.endswith(end) for body in bodies)
    assert [line for body in bodies for line in body.splitlines() if "row" in line] == lines


def test_accents_are_composed_and_color_codes_are_removed():
    assert split("\x1b[32mCafe\u0301\x1b[0m")[0].text == "Café"


def test_a_folder_is_read_in_any_unicode_encoding_or_a_named_one(tmp_path, caplog):
    files = {"a.md": "utf-8-sig", "b/c.TXT": "utf-16", "old.txt": "cp1252", ".git/d.md": "utf-8"}
    for name, encoding in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("\tMenu\nCafé", encoding=encoding)
    (tmp_path / "b" / "loop").symlink_to(tmp_path)
    (tmp_path / "slides.pptx").touch()
    (tmp_path / "_category_.json").write_text('{"label": "Guides"}')
    with pytest.raises(ValueError, match=r"old.txt: line 2.*encoding="):
        read(tmp_path)
    texts = {one.name: one.text for one in read(tmp_path, encoding="cp1252")}
    assert texts == dict.fromkeys(list(files)[:3], "\tMenu\nCafé")
    assert "slides.pptx" in caplog.text


def test_labeled_sentences_are_not_replaced_by_the_text_files_beside_them(tmp_path):
    source_of(tmp_path, [{"sentence": f"Film {n} is fine", "label": n % 2} for n in range(20)])
    for name in ("labels.txt", "notes.md"):
        (tmp_path / name).write_text("good\nbad\n")
    assert find_documents(FileSource(path=str(tmp_path))) is None
    source_of(tmp_path, [{"model": f"Pump {n}", "price": n} for n in range(20)])
    assert find_documents(FileSource(path=str(tmp_path))) == {}


@pytest.mark.parametrize(("field", "settings"), [("queue", None), ("doc_id", {"column": "text"})])
def test_short_texts_are_no_documents_if_a_field_may_be_their_label(tmp_path, field, settings):
    source = source_of(tmp_path, [{"text": "card not working", field: "a"}] * 9)
    assert find_documents(source, may_be_prompts=False) == settings


def test_datasets_with_notes_and_exported_tables_are_not_documents(tmp_path):
    source_of(tmp_path, [{"prompt": "Why?"}])
    (tmp_path / "table.txt").write_text("q\ta\nWhy?\tSo.\n")
    (tmp_path / "list.txt").write_text("Why?\nWho built it?\n")
    for name in ("", "table.txt", "list.txt"):
        assert find_documents(FileSource(path=str(tmp_path / name))) is None


@pytest.mark.parametrize(
    ("row", "column"),
    [
        ({"text": PROSE, "title": "Dam", "url": "x"}, "text"),
        ({"Page_Content": "水坝建于一九三一年。" * 8}, "Page_Content"),
        ({"text": f"# What is Orla?\n\n{PROSE}"}, "text"),
        ({"text": PROSE, "label": 1}, None),
        ({"text": PROSE, "category": "water"}, None),
        ({"context": PROSE, "question": "Who?"}, None),
        ({"text": "card not working"}, None),
        ({"text": f"{PROSE} Who built it?"}, None),
        ({"text": f"Summarize this. {PROSE}"}, None),
        ({"text": f"I loved my visit. {PROSE}"}, None),
        ({"text": f"<s>[INST] {PROSE} [/INST] Noted.</s>"}, None),
        ({"text": f"### Human: {PROSE}### Assistant: Noted."}, None),
    ],
)
def test_documents_are_told_from_prompts_chats_and_labeled_texts(tmp_path, row, column):
    assert find_documents(source_of(tmp_path, [row] * 9)) == (column and {"column": column})


@pytest.mark.parametrize("settings", [{}, {"prompt": "text"}])
def test_a_pool_warns_of_documents_unless_they_are_named_as_prompts(tmp_path, caplog, settings):
    list(read_pool(PoolConfig(sources=[source_of(tmp_path, [{"text": PROSE}], **settings)])))
    assert ("data questions" in caplog.text) == (not settings)


def test_a_limit_is_spread_over_the_distinct_passages(tmp_path):
    source = source_of(tmp_path, [{"title": n % 3, "body": PROSE} for n in range(6)])
    corpus = Corpus.read(source, DocumentSettings(max_questions=6))
    assert corpus.tasks == [(passage, sentence, 0) for passage in range(3) for sentence in range(2)]
    with pytest.raises(ValueError, match=r"'bdoy'.*'body'"):
        Corpus.read(source, DocumentSettings(column="bdoy"))


@pytest.mark.parametrize(
    ("reply", "answer", "reason"),
    [
        ('Sure!\n**Question:** "Who built the Orla dam?"\nA: Keel', "Dr. Keel built it.", None),
        ("How much water does the Orla dam hold?", "It holds 4.5 million liters.", None),
        ("Who built the Orla dam?", "The passage says Keel.", grounding.MENTION),
        ("Which dam is in the text?", "Orla.", grounding.MENTION),
        ("Who built the Orla dam?", "The Orla dam was built.", grounding.NO_ANSWER),
        ("In what year was the dam built?", "It was built by Keel.", grounding.NO_ANSWER),
        ("Who built it?", "Keel.", grounding.DEPENDENT),
        ("Keel built the dam.", "Keel.", grounding.NOT_A_QUESTION),
        ("青川水坝是谁设计的？", "青川水坝是李明设计的。", None),
        ("文中的水坝是谁设计的？", "李明。", grounding.MENTION),
        ("游客可以参观青川水坝吗？", "可以。", None),
        ("海青水坝上的工人来自哪里？", "工人来自上海。", None),
        ("Is the Orla dam open?", "Yes, it is open.", None),
        ("In welchem Jahr entstand der Orla-Damm?", "Er entstand 1931.", None),
        ("청천 댐은 누가 설계했나요?", "이명이 설계했습니다.", None),
    ],
)
def test_a_row_must_stand_alone_and_answer_its_question(reply, answer, reason):
    question = grounding.first_question(reply)
    assert (
        grounding.question_problem(question) or grounding.answer_problem(question, answer)
    ) == reason
