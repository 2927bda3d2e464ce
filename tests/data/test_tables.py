"""Tables as spreadsheets save them give the rows of the clean file, or an error with the cause."""

import csv
import datetime
import io
import json
import zipfile
from contextlib import nullcontext

import openpyxl
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from openpyxl.styles import Font, PatternFill

from megadistill.config.data import FileSource
from megadistill.config.refine import InputConfig
from megadistill.config.rows import Location
from megadistill.data.readers.files import count_rows, files_of, read_all
from megadistill.data.sources import source_rows
from megadistill.evaluate.benchmarks import read_items
from megadistill.prepare.refine.records import read_records

CELLS = [
    ["Is it safe; or not?", "Yes, mostly."],
    ['What is a "mole"?', "A unit | an animal,\nor a spy"],
    ["Größe?", "12"],
]
HEADERS = [["question", "answer"], ["Frage", "Antwort"]]
ROWS = [dict(zip(HEADERS[0], cells, strict=True)) for cells in CELLS]


def read(path):
    return [row.values for row in read_all(files_of(Location("data", str(path))))]


def table(rows, separator=",", end="\r\n"):
    stream = io.StringIO()
    csv.writer(stream, delimiter=separator, lineterminator=end).writerows(rows)
    return stream.getvalue()


def write(folder, text, name="rows.csv", encoding="utf-8"):
    (folder / name).write_bytes(text.encode(encoding))
    return folder / name


LAYOUTS = {
    "clean": lambda header: [header, *CELLS],
    "title": lambda header: [["Quiz for March"], header, *CELLS],
    "padded title": lambda header: [["Quiz, part 2", ""], ["", ""], header, *CELLS],
    "notes": lambda header: [
        ["Quiz"],
        ["Exported:", "2025-03-01"],
        ["# draft"],
        [],
        header,
        *CELLS,
    ],
    "blank rows": lambda header: [[], ["", ""], header, CELLS[0], [" "], *CELLS[1:], ["", ""]],
    "padded names": lambda header: [[f" {header[0]} ", f"{header[1]}\xa0"], *CELLS],
    "empty columns": lambda header: [["", *row, "", ""] for row in [header, *CELLS]],
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_clean_rows_with_every_separator_and_in_a_workbook(tmp_path, layout):
    for header in HEADERS:
        rows = LAYOUTS[layout](header)
        expected = [dict(zip(header, cells, strict=True)) for cells in CELLS]
        for separator in ",;\t|":
            assert read(write(tmp_path, table(rows, separator))) == expected, separator
        assert read(workbook(tmp_path, Data=rows)) == expected


@pytest.mark.parametrize(
    ("name", "text", "encoding"),
    [
        ("ROWS.CSV", "sep=;\r\n" + table([HEADERS[0], *CELLS], ";"), "utf-8-sig"),
        ("rows.csv", '"sep=^"\n' + table([["Quiz"], HEADERS[0], *CELLS], "^"), "utf-8"),
        ("rows.csv", table([HEADERS[0], *CELLS]).replace("\r\n", "\r"), "utf-8"),
        ("rows.csv", "Quiz, by Ann, 2025\n" + table([HEADERS[0], *CELLS]), "utf-8"),
        ("rows.csv", '"Best" of "March\n\n' + table([HEADERS[0], *CELLS], ";"), "utf-8"),
        ("rows.csv", "Quiz, part 2\n" + table([HEADERS[0], *CELLS]), "utf-8"),
        ("rows.csv", "Exported:,today\n" + table([HEADERS[0], *CELLS]), "utf-8"),
        ("rows.tsv", table([HEADERS[0], *CELLS], "\t"), "utf-16-le"),
        ("unicode text.txt", table([HEADERS[0], *CELLS], "\t"), "utf-16"),
    ],
    ids=range(9),
)
def test_exports_are_read(tmp_path, name, text, encoding):
    assert read(write(tmp_path, text, name, encoding)) == ROWS


def test_spaces_after_separators_are_not_text(tmp_path):
    file = write(tmp_path, 'question, answer\nWhy?, "Because, well"\n')
    assert read(file) == [{"question": "Why?", "answer": "Because, well"}]


def test_quotes_are_text_in_a_tsv_file_that_never_quotes(tmp_path):
    file = write(tmp_path, 'q\ta\n"Hi," he said.\t"x"\n"open\t9" nail\n', "rows.tsv")
    assert read(file) == [{"q": '"Hi," he said.', "a": '"x"'}, {"q": '"open', "a": '9" nail'}]


@pytest.mark.parametrize(
    "text",
    [
        "prompt\nint a; int b\nx; y\n",
        "snippet\na;b\nc;d\ne;f\n",
        ",Frage\n0,Wer\n1,Wo\n2,Was\n",
        "Body,Kind\nHello,text\nWhy,question\n",
        "Frage:,Antwort:\nWer,Ich\nWo,Hier\n",
        "a;b,c\n1;2,3\n",
        'text,kind\n"Sort this:\n| Input | Output |\nBy size.",table\nHello,chat\n',
        "Q:,Antwort\nWer,Ich\nWo,Hier\n",
        "# id,Body\nx,Hello\ny,Bye\n",
        "Code\na; b\nc; d\n",
        "Frage,Antwort,\nWer,Ich,neu\nWo,Hier,alt\n",
    ],
)
def test_data_is_not_mistaken_for_a_header_or_a_separator(tmp_path, text):
    assert read(write(tmp_path, text)) == list(csv.DictReader(io.StringIO(text)))


@settings(max_examples=60, derandomize=True, deadline=None)
@given(
    st.lists(st.lists(st.text(',;\t|"\n aé', max_size=8), min_size=2, max_size=2), max_size=5),
    st.sampled_from(",;\t|"),
)
def test_any_cells_survive_any_separator(tmp_path_factory, rows, separator):
    file = write(tmp_path_factory.getbasetemp(), table([HEADERS[0], *rows], separator))
    assert [list(row.values()) for row in read(file)] == [r for r in rows if "".join(r).strip()]


def test_rows_of_separators_keep_their_numbers_but_empty_lines_have_none(tmp_path):
    file = write(tmp_path, "prompt,answer\na,b\n\nc,d\n,\ne,f\n")
    assert [row.name for row in read_all([file])] == ["rows-1", "rows-2", "rows-4"]
    assert count_rows(file) == 4


def test_only_a_last_row_of_totals_is_left_out(tmp_path):
    rows = read(write(tmp_path, "prompt,n\nSum,3\na,4\nTotal,7\n"))
    assert rows == [{"prompt": "Sum", "n": "3"}, {"prompt": "a", "n": "4"}]
    assert len(read(write(tmp_path, "op,a,b,answer\nsum,1,2,3\nmax,1,2,2\nsum,3,4,7\n"))) == 3


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("Frage,Antwort\n", "Frage,Antwort\nc,d"),
        ("Frage,Antwort\n", " FRAGE , antwort,\nc,d"),
        ("\ufeffFrage,Antwort\n", '\ufeff"Frage","Antwort"\nc,d'),
        ("Frage,Antwort\n", "Antwort,Frage\nd,c"),
        ("Quiz for March\nFrage,Antwort,id\n", "Quiz for March\nFrage,Antwort,id\nc,d"),
        ("Frage,Antwort\n", "Total,1\nFrage,Antwort\nc,d"),
        ("sep=,\nFrage,Antwort\n", "sep=,\nFrage,Antwort\nc,d"),
    ],
)
def test_concatenated_tables_give_only_their_rows(tmp_path, first, second):
    rows = list(read_all([write(tmp_path, f"{first}a,b\n{second}\n")]))
    assert [(row.values["Frage"], row.values["Antwort"]) for row in rows] == [
        ("a", "b"),
        ("c", "d"),
    ]
    assert rows[1].number == 1 + len(second.splitlines())


def test_a_second_header_with_other_names_is_an_error(tmp_path):
    with pytest.raises(ValueError, match=r"row 2 .*header"):
        read(write(tmp_path, "question,answer\na,b\nresponse,prompt\nd,c\n"))


def test_a_header_that_was_converted_as_a_row_is_left_out(tmp_path):
    rows = [
        {"question": "Question", "answer": "answer", "file": "b.csv"},
        {"question": "Which blood group?", "answer": "A", "A": "A", "B": "B"},
    ]
    assert read(write(tmp_path, json.dumps(rows), "rows.json")) == rows[1:]


def test_what_a_workbook_does_not_show_is_not_read(tmp_path):
    book = openpyxl.Workbook()
    sheet = book.active
    header = ["question", "system", "answer", "split"]
    for cells in (header, *([f"q{n}", "#N/A", f"a{n}", "train"] for n in range(4)), header):
        sheet.append(cells)
    sheet.row_dimensions[2].hidden = True
    sheet.column_dimensions["B"].hidden = sheet.column_dimensions["D"].hidden = True
    sheet["C3"].font = sheet["C4"].font = Font(color="FFFFFF")
    sheet["C4"].fill = PatternFill("solid", fgColor="000080")
    sheet["C5"].number_format = ";;;"
    book.save(tmp_path / "rows.xlsx")
    assert {row.number: row.values for row in read_all([tmp_path / "rows.xlsx"])} == {
        2: {"question": "q1", "answer": "", "split": "train"},
        3: {"question": "q2", "answer": "a2", "split": "train"},
        4: {"question": "q3", "answer": "", "split": "train"},
    }


@pytest.mark.parametrize("title", ["Quiz\n", "My prompts\n\n", "# Exported: today\n# By: Ann\n"])
def test_a_title_above_a_single_column_is_skipped(tmp_path, title):
    assert read(write(tmp_path, f"{title}prompt\nWhy?\n")) == [{"prompt": "Why?"}]


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("rows.csv", '{"prompt": "a"}\n', r"JSON.*\.jsonl"),
        ("rows.csv", "```csv\nprompt\na\n```\n", "Markdown"),
        ("rows.csv", "PK\x03\x04", r"\.xlsx"),
        ("rows.xlsx", "prompt\na\n", r"rows\.xlsx.*workbook"),
        ("rows.xls", "", r"rows\.xls.*Save it as \.xlsx"),
        ("rows.ods", "", r"rows\.ods.*Save it as \.xlsx"),
    ],
)
def test_a_file_of_another_type_is_reported(tmp_path, name, text, message):
    with pytest.raises(ValueError, match=message):
        read(write(tmp_path, text, name))


def workbook(folder, edit=None, **sheets):
    book = openpyxl.Workbook()
    book.remove(book.active)
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append([None if cell == "" else cell for cell in row])
    if edit:
        edit(book)
    book.save(folder / "book.xlsx")
    return folder / "book.xlsx"


def rewrite(file, *replacements):
    """Edit a workbook's XML, to get what openpyxl does not write."""
    with zipfile.ZipFile(file) as archive:
        members = {name: archive.read(name).decode() for name in archive.namelist()}
    for old, new in replacements:
        assert any(old in text for text in members.values()), old
        members = {name: text.replace(old, new) for name, text in members.items()}
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in members.items():
            archive.writestr(name, text)
    return file


def test_workbook_cells_become_text(tmp_path):
    values = [42, 0.1 + 0.2, 0.25, 501, datetime.date(2025, 3, 1), datetime.datetime(2025, 3, 1, 9)]

    def edit(book):
        book["Data"]["A4"].number_format = "0%"
        book["Data"]["A5"].number_format = "00000"

    rows = [["answer"], *([value] for value in values), [False], ["a_x000D_\nb"]]
    assert [row["answer"] for row in read(workbook(tmp_path, edit, Data=rows))] == [
        *("42", "0.3", "25%", "00501", "2025-03-01", "2025-03-01 09:00:00", False, "a\r\nb")
    ]


def test_a_formula_gives_its_stored_result_and_is_an_error_without_one(tmp_path):
    def with_result(result, *replacements):
        file = workbook(tmp_path, Data=[["question", "answer"], ["Sum?", "=1-1"]])
        return rewrite(file, ("<v></v>", f"<v>{result}</v>"), *replacements)

    saved_by_excel = (' fullCalcOnLoad="1"', "")
    assert read(with_result(0, saved_by_excel)) == [{"question": "Sum?", "answer": "0"}]
    for placeholder in ("", 0):
        with pytest.raises(ValueError, match=r"book\.xlsx: row 1 .*formula.* B2"):
            read(with_result(placeholder))


def test_an_error_value_is_not_an_answer(tmp_path):
    with pytest.raises(ValueError, match=r"row 1 .*#N/A.* B2"):
        read(workbook(tmp_path, Data=[["question", "answer"], ["Why?", "#N/A"]]))


def test_a_merged_title_is_skipped_and_a_merged_cell_applies_to_its_rows(tmp_path):
    def edit(book):
        book["Data"].merge_cells("A1:B1")
        book["Data"].merge_cells("B3:B4")

    rows = [["Quiz"], ["question", "system"], ["a", "Be brief."], ["b"], ["c", ""]]
    systems = [row["system"] for row in read(workbook(tmp_path, edit, Data=rows))]
    assert systems == ["Be brief.", "Be brief.", ""]


def test_a_workbook_that_declares_too_few_rows_is_read_whole(tmp_path):
    file = workbook(tmp_path, Data=[HEADERS[0], *CELLS])
    assert read(rewrite(file, ('dimension ref="A1:B4"', 'dimension ref="A1"'))) == ROWS


def test_the_one_visible_table_is_read_and_several_are_an_error(tmp_path, caplog):
    sheets = {"Notes": [["Read me"], ["By Ann."]], "Train": [HEADERS[0], *CELLS], "Empty": []}
    sheets["Test"] = [["prompt"], ["Secret?"]]
    with pytest.raises(ValueError, match=r"book\.xlsx.*'Train', 'Test'"):
        read(workbook(tmp_path, **sheets))

    def hide(book):
        book["Test"].sheet_state = "hidden"

    assert read(workbook(tmp_path, hide, **sheets)) == ROWS
    assert "Notes" in caplog.text


@pytest.mark.parametrize("name", ["rows.csv", "rows.xlsx"])
@pytest.mark.parametrize(
    ("top", "first", "is_refused"),
    [
        (["Input", "", "Output"], ["Case", "Signs at the first visit", "Diagnosis"], True),
        (["Question", "Answer", ""], ["Text", "Short", "Long"], True),
        (["question", "answer", ""], ["Is it safe to take?", "Yes.", "Check."], False),
        (["", "question", "answer"], ["a", "Why?", "So."], False),
        (["question", "", "answer"], ["Why?", "", "So."], False),
    ],
)
def test_a_header_with_two_levels_is_refused(top, first, is_refused, name, tmp_path):
    rows = [top, first, ["What helps against a cough?", "Rest.", "Rest and tea."]]
    file = write(tmp_path, table(rows), name)
    if name.endswith(".xlsx"):
        book = openpyxl.Workbook()
        for row in rows:
            book.active.append(row)
        book.save(file)
    with pytest.raises(ValueError, match=f"{name}: row 1") if is_refused else nullcontext():
        list(source_rows(FileSource(path=str(file))))


def test_only_lenient_work_reads_a_header_with_two_levels(tmp_path):
    file = write(tmp_path, "Question,,Answer\nCase,Signs,Diagnosis\n1,A cough.,A cold.\n")
    with pytest.raises(ValueError, match=r"rows\.csv: row 1"):
        list(read_items("token_f1", str(file)))
    with pytest.raises(ValueError, match=r"rows\.csv: row 1"):
        read_records(InputConfig(path=str(file)))
    assert len(list(source_rows(FileSource(path=str(file)).as_lenient()))) == 2
    assert len(read_records(InputConfig(path=str(file)).as_lenient())[0]) == 2
