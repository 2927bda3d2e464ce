"""Escaped text is read back as the same text by each format's own parser."""

import csv
import io
import logging
import unicodedata

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.table import Table

from megadistill.commands.cli import main
from megadistill.common.utils import escaping
from megadistill.common.utils.logs import escape_log_messages
from megadistill.common.utils.terminal import plain_console, plain_text
from megadistill.config.core_yaml import read_yaml
from tests.helpers.parsers import AWKWARD, Page, rendered

PIECES = st.sampled_from([*AWKWARD, *"\\`*_{}[]()<>#+-.!|~&;:=$^'\" a1é"])
TEXTS = st.lists(PIECES, min_size=1, max_size=5).map("".join).map(str.strip).filter(bool)
CONTROLS = "a\x1b]0;title\x07\x1b[2J\r\x00\x7f\x85\x9b\u2028\u202e\ud800b"
SEEDED = settings(max_examples=150, derandomize=True, deadline=None, database=None)


@SEEDED
@given(TEXTS)
def test_markdown_shows_the_text_wherever_it_stands(text):
    inline = escaping.markdown_text(text)
    block = escaping.markdown_paragraph(text)
    code = escaping.markdown_code(text)
    page = rendered(f"# {inline}\n\n| {inline} |\n| - |\n\n{block}\n\n- {block}\n\n## {code}\n")
    assert page.texts("h1", "th", "p", "li", "code") == [text] * 5
    assert page.tags == {"h1", "table", "thead", "tr", "th", "p", "ul", "li", "h2", "code"}


@SEEDED
@given(TEXTS)
def test_html_yaml_and_rich_show_the_text(text):
    assert Page(f"<p>{escaping.html_text(text)}</p>").texts("p") == [text]
    assert yaml.safe_load(f"key: {escaping.yaml_value(text)}") == {"key": text}
    stream = io.StringIO()
    plain_console(file=stream).print(text, soft_wrap=True)
    assert stream.getvalue() == f"{text}\n"


@pytest.mark.parametrize("read", [yaml.safe_load, read_yaml])
def test_yaml_keeps_control_characters_and_emoji(read):
    value = {"path": [f"{CONTROLS}\n \u2029 \U0001f600"]}
    assert read(f"key: {escaping.yaml_value(value)}") == {"key": value}


@pytest.mark.parametrize("name", ["Qwen/Qwen3-8B", "camopd_lr-1.5e-6_s0", "MedQA (part), n=3"])
def test_ordinary_names_are_not_escaped(name):
    for escape in (escaping.markdown_paragraph, escaping.csv_text, escaping.html_text):
        assert escape(name) == name


@pytest.mark.parametrize("kind", ["terminal", "html", "markdown", "latex", "csv"])
def test_no_control_character_is_written(kind):
    escaped = getattr(escaping, f"{kind}_text")(CONTROLS)
    assert "x1b" in escaped
    assert not [c for c in escaped if unicodedata.category(c)[0] == "C" or c == "\u2028"]


def test_a_spreadsheet_gets_no_formula_and_keeps_its_numbers():
    formulas = ["=A1", "+A1", "-1+2", "@SUM(1)", " =A1", "\t=A1", "\r=A1"]
    others = ["-1.5", "+3", "-2e-6", "+", "-", "", "a=b"]
    stream = io.StringIO()
    csv.writer(stream).writerow(map(escaping.csv_text, formulas + others))
    (cells,) = csv.reader(io.StringIO(stream.getvalue()))
    assert [cell[0] for cell in cells[: len(formulas)]] == ["'"] * len(formulas)
    assert cells[len(formulas) :] == others


@pytest.mark.parametrize("name", ["org/judge", "../up", "a\x00b"])
def test_a_name_becomes_one_file(name, tmp_path):
    (tmp_path / f"serve-{escaping.file_name(name)}.log").touch()
    assert [file.is_file() for file in tmp_path.iterdir()] == [True]


def test_a_terminal_table_has_no_escape_sequences():
    table = Table(CONTROLS, title=CONTROLS)
    table.add_row(CONTROLS)
    table.add_row(plain_text(CONTROLS))
    stream = io.StringIO()
    plain_console(file=stream, width=200).print(table)
    assert "\x1b" not in stream.getvalue()
    assert stream.getvalue().count("\\x1b[2J") == 4


def test_errors_and_log_messages_have_no_escape_sequences(capsys, caplog, tmp_path):
    with pytest.raises(SystemExit):
        main(["config", "show", str(tmp_path / "\x1b[2J.yaml")])
    assert "\\x1b[2J" in capsys.readouterr().err
    escape_log_messages()
    logging.getLogger("megadistill.data").warning("unused field %s", "\x1b[2J")
    assert caplog.messages[-1] == "unused field \\x1b[2J"
