"""Facts keep their lead-ins, columns and titles, and stay whole. All texts are model-written."""
# ruff: noqa: RUF001 - several scripts

import base64
import io
import random

import pandas as pd
import pytest
from pydantic import TypeAdapter

from megadistill.prepare.documents import grounding
from megadistill.prepare.documents.checking import premises_of
from megadistill.prepare.documents.passages import Passage, split_document
from megadistill.prepare.documents.reading import Document


def split(text, limit=1200, title="", is_markdown=True):
    document = Document(name="d", text=text, title=title, is_markdown=is_markdown)
    return list(split_document(document, limit))


def facts(text, **settings):
    return [sentence for passage in split(text, **settings) for sentence in passage.sentences]


@pytest.mark.parametrize(
    "sentence",
    [
        "The ferry carries a load of max. 40 cars, incl. Class B trucks.",
        "The crossing has an est. $12 fare from Sept. 3 to Dec. 24.",
        "The ferry was launched by Capt. Imre Voss of the U.S. Navy.",
        "The ferry is operated by Tarn Bros. Shipping at Ft. Wayne.",
        "The spare rope is sold under ref. XK-20 at the pier.",
        "Every cabin has a socket that supplies 230 V.",
        "The timetable is built by `ferry.Table` in version 2.1.",
        "Die Fähre fährt seit dem 19. Jahrhundert nach Bonn bzw. Köln.",
        "Паром отходит от причала на ул. Речной у завода им. Кирова.",
        "El barco lo dirige la Sra. Ruiz desde la Avda. Marina del puerto.",
        "Le bac est conduit par M. Roux depuis env. 12 ans.",
        "Prom odpływa z przystani przy ul. Długiej o godz. 8 rano.",
        "Lautta kulkee joka vuonna 6. Joulukuuta asti saarelle.",
        "한빛 여객선은 매일 아침에 항구를 떠난다.",
        "यह नौका हर सुबह घाट से चलती है।",
        "**The ferry does not sail in fog.**",
    ],
)
def test_a_sentence_ends_at_its_last_stop_and_no_earlier(sentence):
    assert facts(f"{sentence} {sentence}") == [sentence] * 2


IMAGE = random.Random(0).randbytes(3000)
PAYLOAD = base64.b64encode(IMAGE).decode()


@pytest.mark.parametrize("is_markdown", [True, False])
@pytest.mark.parametrize(
    "markup",
    [
        f"![Deck plan](data:image/svg+xml;base64,{PAYLOAD})",
        f"![](data:image/jpeg;base64,{base64.encodebytes(IMAGE).decode().strip()})",
        f'<p align="center"><img alt="Deck" src="data:image/png;base64,{PAYLOAD}"></p>',
        f"![][deck]\n\n[deck]: <data:image/png;base64,{PAYLOAD}>",
        "[![Status](images/badge.png)](https://example.org)",
        '<svg viewBox="0 0 9 9"><text>N</text><path d="M0 0L9 9"/></svg>',
        "<style>\np { color: red }\n\nb { color: blue }\n</style>",
        "<!-- Check this.\n\nAnd this. -->",
        PAYLOAD,
    ],
    ids=range(9),
)
def test_images_and_markup_are_no_part_of_a_passage(markup, is_markdown):
    (passage,) = split(f"It has two decks.\n\n{markup}\n\nIt is red.", is_markdown=is_markdown)
    assert passage.body == "It has two decks.\n\nIt is red."


def test_placeholders_formulas_and_code_are_not_taken_for_markup():
    prose = r"Call __init__ with <name>, `<br>` and \(2*3*4\)."
    code = "```html\n<table><tr><td>well-\nknown</td></tr></table>\n\nPage 1\n```"
    assert facts(f"{prose}\n\n{code}") == [prose, code]


@pytest.mark.parametrize(
    ("lead_in", "item"),
    [
        ("You may not bring:\n\n", "1. {}\n"),
        ("You may not bring the following goods. They can burn.\n\n", "* {}.\n"),
        ("**You may not bring**\n\n", "- {}\n\n"),
        ("You may not bring:\n\n- liquids\n", "  - {}\n"),
        ("> You may not bring:\n", "> - {}\n"),
        ("You may not bring:\n", "• {}\n"),
        ("You may not bring:\n", "   {}\n"),
        ("You may not bring:\n\n", "(a) {};\n\n"),
        ("You may not bring:\n\n", "{}\n\n"),
        ("## You may not bring\n", "- {}\n"),
        ("<p>You may not bring:<ul>", "<li>{}"),
        ("You may not bring:\n\n| Goods |\n| - |\n", "| {} |\n"),
    ],
)
def test_every_item_of_a_long_list_has_its_lead_in(lead_in, item):
    items = "".join(item.format(f"solvent of class {n} in open cans") for n in range(20))
    passages = split(f"{lead_in}{items}\n\nDogs travel for free.", 200)
    listed = [(p, s) for p in passages for s in p.sentences if "solvent" in s]
    assert len(passages) > 3
    assert len(listed) == 20
    for passage, sentence in listed:
        assert sentence.startswith("You may not bring")
        assert passage.text.count("You may not bring") == 1
    assert passages[-1].sentences[-1] == "Dogs travel for free."


@pytest.mark.parametrize(
    ("text", "last"),
    [
        ("禁止携带：\n1.汽油；\n2.刀具。", "禁止携带： 2.刀具。"),
        ("Das ist an Bord verboten.\n\n- Benzin.\n- Gas.", "Das ist an Bord verboten. Gas."),
        ("You must not:\n\n4.1 fish; or\n\n4.2 swim.", "You must not: 4.2 swim."),
        ("**How long?**\nOne hour\n**Where to?**\nThe isle", "**Where to?** The isle"),
    ],
)
def test_the_last_entry_has_its_lead_in_however_it_is_punctuated(text, last):
    assert facts(text)[-1] == last


def test_a_nested_item_has_only_its_own_parents():
    text = "On board:\n- allowed:\n  - bicycles\n- forbidden:\n  - stoves\n\nAshore:\n- tents"
    expected = ["On board: allowed: bicycles", "On board: forbidden: stoves", "Ashore: tents"]
    assert facts(text) == expected


@pytest.mark.parametrize(
    "pair",
    [
        "### {}\n{}\n",
        "*{}* {}\n\n",
        "{}\n{}\n",
        "Q. {}\nA. {}\n",
        "1. {}\n\n{}\n\n",
        "- Q: {}\n- A: {}\n",
        "**Question:** {}\n**Answer:** {}\n",
        "<details>\n<summary>{}</summary>\n\n{}\n\n</details>\n\n",
        "<dl><dt>{}<dd>{}</dl>\n\n",
    ],
)
def test_an_answer_is_one_fact_with_its_question(pair):
    pairs = [("Are dogs allowed?", "Yes."), ("When does the ferry leave?", "At noon.")]
    found = facts("".join(pair.format(*one) for one in pairs))
    for fact, (question, answer) in zip(found, pairs, strict=True):
        assert question in fact
        assert fact.endswith(answer)
        assert fact.count("?") == 1


@pytest.mark.parametrize("wrapper", ["{}", "<html><body>{}</body></html>", "Fares vary.\n{}"])
@pytest.mark.parametrize("cell", ["td", "th"])
def test_the_merged_cells_of_an_html_table_are_read_as_pandas_reads_them(wrapper, cell):
    head = "<tr><X rowspan=2>Route<X rowspan=2>Season<X colspan=2>Fare<tr><X>Adult<X>Child"
    body = "".join(
        f"\n\n    <tr><td rowspan=2>Isle {n}<td>summer<td>€{n}9<td>€{n}|2"
        f"<tr><td>winter<td colspan=2>&euro;{n}5"
        for n in range(9)
    )
    table = f"<table>{head.replace('X', cell)}{body}</table>"
    (frame,) = pd.read_html(io.StringIO(table), header=[0, 1])
    passages = [one for one in split(wrapper.format(table), 200) if "Isle" in one.body]
    assert [s for passage in passages for s in passage.sentences if "Isle" in s] == [
        f"Route: {row.iloc[0]}; Season: {row.iloc[1]}; {' '.join(name)}: {row[name]}"
        for _, row in frame.iterrows()
        for name in frame.columns[2:]
    ]
    assert all(one.body.count("| Fare Adult | Fare Child |") == 1 for one in passages)


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ("<table><tr><th>Hull<td>steel<tr><th>Crew<td>9</table>", ["Hull: steel", "Crew: 9"]),
        (
            "| Ship | Crew |\n|-|-|\n| Tarn | 9 |\n\n---\n\n| Mere | 7 |\n|-|-|",
            ["Ship: Tarn; Crew: 9", "Ship: Mere; Crew: 7"],
        ),
        ("| Length | 40 m |\n|-|-|\n| Crew | 9 |", ["Length: 40 m", "Crew: 9"]),
        ("| | 2023 | 2024 |\n|-|-|-|\n| Trips | | 70 |", ["Trips; 2024: 70"]),
        ("| # | Ship | Crew |\n|-|-|-|\n| 1 | Tarn | 9 |", ["#: 1; Ship: Tarn; Crew: 9"]),
        (
            "| Allowed | Banned |\n|-|-|\n| dogs | fuel |\n| | stoves |",
            ["Allowed: dogs", "Banned: fuel", "Banned: stoves"],
        ),
        (
            "<table><caption>Fleet</caption><tr><th>Ship<th>Deck<tr><td colspan=2>Retired"
            "<tr><td>Tarn<td>80 m<sup>2</sup></table>",
            ["Fleet, Retired: Ship: Tarn; Deck: 80 m^2"],
        ),
        ("<table><tr><td><p>It is red.<td><p>It is old.</table>", ["It is red.", "It is old."]),
    ],
)
def test_a_cell_is_named_by_its_row_and_column(table, expected):
    assert facts(table) == expected


RULES = """\
# Tarn ferry

The fare excludes:

1. meals
2. parking

The fare includes:

- luggage

If the ferry does not sail, passengers receive:

- a voucher

| Cabin | Deluxe Plus | Deluxe |
| - | - | - |
| Balcony | ✓ | ✗ |
| Beds | 4 | 2 |

Can passengers smoke on deck?
No, only in the lounge.
"""


@pytest.mark.parametrize(
    ("about", "question", "premise"),
    [
        ("meals", "Does the Tarn ferry fare include meals?", "The fare excludes: 1. meals"),
        ("parking", "What does the Tarn ferry fare cover?", "The fare excludes: 2. parking"),
        ("luggage", "What does the Tarn ferry fare include?", "The fare includes: luggage"),
        (
            "voucher",
            "What do Tarn ferry passengers receive?",
            "If the ferry does not sail, passengers receive: a voucher",
        ),
        ("Beds", "How many beds does the Deluxe cabin have?", "Cabin: Beds; Deluxe: 2"),
        ("Beds", "How many beds does the Deluxe Plus cabin have?", "Cabin: Beds; Deluxe Plus: 4"),
        ("Balcony", "Does the Deluxe cabin have a balcony?", "Deluxe: no Balcony"),
        (
            "Balcony",
            "Does the Deluxe Plus cabin have a balcony?",
            "Cabin: Balcony; Deluxe Plus: Yes",
        ),
        (
            "lounge",
            "Where can Tarn ferry passengers smoke?",
            "Can passengers smoke on deck? No, only in the lounge.",
        ),
    ],
)
def test_an_answer_is_checked_with_the_lead_in_or_column(about, question, premise):
    adapter = TypeAdapter(list[Passage])  # A shard reads them from a file.
    (passage,) = adapter.validate_json(adapter.dump_json(split(RULES)))
    intended = [index for index, text in enumerate(passage.sentences) if about in text]
    (evidence,) = {grounding.evidence_for(question, passage, index) for index in intended}
    assert premises_of(passage, evidence) == [f"Tarn ferry: {premise}"]


@pytest.mark.parametrize(
    ("name", "headings", "title"),
    [
        ("full", "# Tarn ferry,# Fares,# Pets", "Tarn ferry > Pets"),
        ("tf2024", "## Tarn ferry,## Fares,## Pets", "tf2024 > Tarn ferry > Pets"),
        ("Tarn ferry", "# Fares,# Pets", "Tarn ferry > Pets"),
        ("Tarn ferry", "# Rules,## Pets", "Tarn ferry > Rules > Pets"),
        ("fares 2024", "# Fares,## Pets", "fares 2024 > Fares > Pets"),
        ("Deck B", "# Deck plan", "Deck B > Deck plan"),
        ("pets", "# Tarn ferry,## Pets", "Tarn ferry > Pets"),
        ("tarn", "# Tarn ferry,# 1 Fares,# 2 Pets,# 2.1 Dogs", "Tarn ferry > 2 Pets > 2.1 Dogs"),
        ("ferry", "# Tarn ferry,# Mere ferry", "Mere ferry"),
    ],
)
def test_every_passage_names_its_document(name, headings, title):
    text = "".join(f"{heading}\nSome text.\n" for heading in headings.split(","))
    assert split(text, title=name)[-1].title == title


@pytest.mark.parametrize("rest", ["the old pier.", "40 piers.", "Port Ellen."])
@pytest.mark.parametrize(
    "gap",
    [
        "\n\f",
        "\n\n12\n\n\fTimetable\n",
        "\n12\n\f",
        "\n\nTarn Lines · Page 3 of 9\n\n",
        "\n\n- 12 -\n\n",
        "\nSeite 2 von 9\n\nTarn Lines\n\n",
        "\n\n© Tarn Lines Ltd.\n\n-----\n\n",
        "\n\n<!-- page break -->\n\n",
    ],
)
def test_a_sentence_continues_on_the_next_page(gap, rest):
    start = "In winter, the evening ferry calls only at"
    assert facts(start + gap + rest, is_markdown=False) == [f"{start} {rest}"]


def test_running_lines_are_kept_once_and_similar_facts_are_all_kept():
    pages = (f"Tarn Lines | {n + 7}\nRoute {n} is open.\nStops: {n}\n{n + 7}\n" for n in range(4))
    (passage,) = split("\f".join(pages), is_markdown=False)
    routes = [f"Route {n} is open.\nStops: {n}" for n in range(4)]
    assert passage.body.split("\n\n") == ["Tarn Lines | 7", *routes]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("The pro- \n  peller is ﬁxed.", "The propeller is fixed."),
        ("Die Schiffs\xad\nschrau\xadbe", "Die Schiffsschraube"),
        ("A roll-on ramp for roll-\non cargo", "A roll-on ramp for roll-on cargo"),
        (
            "Anglo-\nIrish pre-\nand postwar 12-\nton ships",
            "Anglo-Irish pre- and postwar 12-ton ships",
        ),
        (
            "The evening ferry has a bronze pro-\n\n3\n\fpeller.",
            "The evening ferry has a bronze propeller.",
        ),
        ("A self-\nrighting boat", "A self-righting boat"),
        ("渡轮每天早\n上出发。", "渡轮每天早上出发。"),
    ],
)
def test_words_that_a_line_break_divides_are_joined(text, expected):
    assert facts(text, is_markdown=False) == [expected]


def test_any_mixture_of_markup_can_be_split():
    parts = [
        "\n",
        "\n\n",
        "\f",
        "- ",
        "  ",
        "1.",
        "# ",
        "> ",
        "```",
        "|",
        "|-|-|",
        "• ",
        "a:",
        "Why? ",
    ]
    parts += [
        "<table>",
        "<tr>",
        "<td colspan=2>",
        "<th>",
        "</table>",
        "<p>",
        "<pre>",
        "&lt;p>",
        "![](x)",
    ]
    generator = random.Random(0)
    for _ in range(300):
        text = "".join(generator.choices(parts, k=25))
        assert facts(f"It is red.\n\n{text}", limit=200)[0] == "It is red.", text


def test_a_heading_or_an_item_may_start_with_a_no_break_space():
    (passage,) = split("#\xa0Tarn ferry\n\nThe fare excludes:\n\n-\xa0meals\n-\xa0parking")
    assert passage.title == "Tarn ferry"
    assert passage.sentences == ("The fare excludes: meals", "The fare excludes: parking")
