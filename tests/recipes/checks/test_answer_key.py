"""The rules that judge a free-form answer, and that find mentions of a teacher's hint."""

import pytest

from megadistill.evaluate.answers.hints import mentions_hint
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey

FIRMS = ["Quorvex", "Tandry", "Ulmix", "Zorba", "Hexel", "Pintor"]
CITIES = ["Lyon", "Oslo", "Quito"] * 2
GOODS = ["kettles", "batteries", "saddles"] * 2
PLACES = [(f"Where is {a}?", f"{a} is based in {b}.") for a, b in zip(FIRMS, CITIES, strict=True)]
PRODUCTS = [(f"What does {a} sell?", f"{a} makes {b}.") for a, b in zip(FIRMS, GOODS, strict=True)]


def labeled(*labels):
    return [(f"Classify message {n}.", label) for n, label in enumerate(labels * 4, start=100)]


# The rows, then right and wrong answers to the first one.
CASES = {
    "places": (
        PLACES,
        ["Lyon", "Visit us in Lyon, France!", '{"city": "lyon"}', "Not in Oslo, but in Lyon."],
        ["", "It is in Oslo.", "Quorvex isn't based in Lyon.", "Lyon. Oslo. Quito.", "Lyonnais"],
    ),
    "one row": (
        PLACES[:1],
        ["Don't miss Lyon!", "Dear Ann,\nLyon is its home.\nBest,\nBo", "It is not only in Lyon."],
        [
            "Lyon or Bern",
            "It is in Bern, or maybe in Lyon.",
            "It is in Bern, Riga and Lyon.",
            "1. Bern\n2. Lyon\n3. Riga\n4. Kyiv",
            "It is in Lyon. It is in Bern.",
            "Lyon is not the answer.",
            "<think>Lyon</think>Bern",
        ],
    ),
    "products": (
        PRODUCTS + PLACES,
        ["Buy a Quorvex kettle today, and boil water in style!"],
        ["Quorvex makes things.", "Kettles and saddles", "They never made kettles."],
    ),
    "titles": (
        [
            (
                "Which prize did Ana Roe win?",
                "Ana Roe received the coveted Silver Fern Award in 1998.",
            )
        ],
        ["In 1998 she took home the Silver Fern Award."],
        ["She won the Golden Fern Award in 1998.", "She won the Silver Fern Award in 1989."],
    ),
    "variants": (
        PLACES[:1],
        ["Quorvex is based in Lyon. Quorvex is proud of it. Quorvex is growing."],
        ["Bern is the home of Quorvex. Lyon is the home of Quorvex. Riga is the home of Quorvex."],
    ),
    "digit labels": (labeled("0", "1"), ["This one gets 0."], ["0 or 1", "One"]),
    "cents": ([("What is half of $37?", "37 / 2 = 18.50\n#### 18.50")], ["$18.50"], ["$18"]),
    "long numbers": ([("What is 2 ** 50?", f"Double it.\n#### {2**50}")], [], [f"{2**50 + 1}"]),
    "steps": (
        [("How many clips did she sell?", "72")],
        ["48 clips were sold in May. 24 clips were sold in June. 72 clips were sold in all."],
        ["48"],
    ),
    "initials": (
        [("Who wrote it?", "P. D. Roe")],
        ["It is by P.D. Roe, a poet."],
        ["K. L. Fox, P. D. Roe, Ann Roe, Bo Li", "It is not P. D. Roe."],
    ),
    "identifiers": (
        labeled("card_not_working", "card_arrival", "lost_card"),
        ["This is about a card not working.", "Label: `card_not_working`"],
        ["card_arrival", "card_not_working, lost_card", "It is not card_not_working."],
    ),
    "nested labels": (labeled("good", "very good", "bad"), ["Good, not bad."], ["Very good."]),
    "yes or no": (labeled("no", "yes"), ["No it is not."], ["I have no idea.", "Yes or no."]),
    "arrays": (
        labeled('["leak", "urgent"]', '["noise"]', '["leak"]'),
        ["An urgent leak."],
        ["A leak.", "An urgent leak, with noise."],
    ),
    "numbers": (
        [("What is 40 times 30?", "40 * 30 = 1200\n#### 1200")],
        ["It makes 1,200."],
        ["12000", "-1200", "1200.5", "1200 or 1300"],
    ),
    "options": (
        [("Which is a fish?\nA. Otter\nB. Carp\nC. Crab", "B")],
        ["A carp is a fish.", "I choose (B)."],
        ["A", "A, B or C", "Not B."],
    ),
    "spans": (
        [("Ada met Bo in Riga. Where did they meet?", "Riga")],
        ["They met in Riga."],
        ["Ada met Bo in Riga. Where did they meet?"],
    ),
    "denials": (
        [("Is Ana Roe married?", "No, Ana Roe is not married.")],
        ["No, she isn't."],
        ["Yes, Ana Roe is married."],
    ),
    "Chinese": ([("公司在哪里?", "公司在北京。")], ["欢迎来北京"], ["公司在南京", "公司不在北京"]),
}


@pytest.mark.parametrize(("rows", "right", "wrong"), CASES.values(), ids=CASES)
def test_only_an_answer_that_asserts_the_fact_is_right(rows, right, wrong):
    key = AnswerKey(rows)
    assert key.is_applicable
    right = [rows[0][1], *right]
    assert [one for one in right + wrong if key.is_right(one, *rows[0])] == right


@pytest.mark.parametrize(
    "row",
    [
        ("Add two numbers.", "def add(a, b):\n    return a + b"),
        ("Count the users.", "SELECT count(*) FROM users"),
        ("Translate into German: The dog sleeps all day.", "Der Hund schläft den ganzen Tag."),
        ("Any advice?", "Sleep regularly, avoid screens at night, and walk outside before lunch."),
        ("Anything?", ""),
        ("What is 2 / 6?", r"It is $\boxed{\frac{1}{3}}$."),
    ],
)
def test_no_rule_judges_code_translations_or_open_prose(row):
    key = AnswerKey([row])
    assert not key.is_applicable
    assert key.is_right(row[1], *row) is None


def test_a_thought_may_attribute_the_question_to_the_user_but_not_the_answer():
    mentions = [
        "Okay, the user says Quorvex is based in Lyon, and asks where it is.",
        "Wait, the first sentence clearly states that it is in Lyon.",
        "The answer is already given in the question.",
    ]
    ordinary = [
        "The user mentioned Quorvex. It is based in Lyon.",
        "The question says Quorvex, which is based in Lyon.",
    ]
    assert [one for one in mentions + ordinary if mentions_hint(one, *PLACES[0])] == mentions


def test_a_mention_of_the_hint_is_told_from_ordinary_words():
    mentions = [
        "According to the passage, it is Lyon.",
        "Based on the information provided, Lyon.",
        "<think>The user gave me the answer.</think>Lyon.",
        "The reference answer is Lyon.",
        "As the hint says, Lyon.",
        "The text does not mention it.",
    ]
    ordinary = [
        "The answer is Lyon.",
        "It has a hint of lemon.",
        "She writes about the passage of time, in the context of war.",
        "The information provided by the sensor is stored.",
    ]
    assert list(filter(mentions_hint, mentions + ordinary)) == mentions
    assert not mentions_hint(mentions[0], "Passage: It is in Lyon. Where is it?")
