"""The `math` reward, checked against math-verify on the same results in plain LaTeX."""

# ruff: noqa: RUF001 - the texts are in many scripts
import time

import pytest

from megadistill.evaluate.answers.math_answers import _readings, _response_reading
from tests.trainer.rewards.test_functions import reward_config, score

math_verify = pytest.importorskip("math_verify")

FORMS = {
    "48": [
        *("48 dollars", "48.", "$48", r"\$48.00", "€48", "48 square feet", "48 km/h", "48 cm²"),
        *(
            "48 ml",
            "48°",
            r"48\text{ eggs}",
            "**48**",
            "$48$.",
            r"\(48\)",
            "x = 48",
            "48元",
            "４８",
        ),
        *("٤٨", "४८", "๔๘ บาท", "48 рублей", "48개", "<answer>48</answer>", r"\boxed{48 eggs}"),
        *(r"\boxed{48.}", r"\boxed{\text{48 eggs}}", "The answer is 48.", "答案是48。"),
        *("She sells 6 * 8 = 48 eggs.", "6 boxes.\n#### 48", "There are 48 eggs.", "一共有48个。"),
    ],
    "52": [
        *("52 L", "52 N", "52 Pa", "52 mi", "52 yd", "52 tsp", "52 Ω", "52 μm", "52 m²", "US$52"),
        *("52 días", "52 zł", "52 πόδια", "52 T-shirts", "52千克", "52,", "*52*", "~52"),
    ],
    "7000000": ["7 Million", "7百万", r"7 \text{ million}", "They earn 7 million in all."],
    r"\sqrt{x+1}": ["√(x+1)"],
    "-7": [
        "negative 7",
        "负7",
        "−7",
        "-7 (points)",
        "About -7 feet",
        "$\n-7\n$",
        "-7 degrees",
        "答案：－７",
    ],
    "12500": ["12,500 people", "12 500", "１２，５００円", "1.25e4", "1万2500円"],
    r"\frac{5}{2}": ["2.5 hours", "2½ cups", "2 1/2", r"\frac{5}{2} miles", "5/2.", "2,5 кг"],
    r"3\pi": ["3π", r"3\pi square units", r"<answer>3\pi</answer>", r"The answer is 3\pi."],
    r"2\sqrt{12}": ["2√12", r"4\sqrt{3} meters"],
    "x^2+1": ["x²+1", "The answer is x^2 + 1."],
    r"2\sin x": [r"2 \sin x."],
    r"\{3,8\}": ["3，8", "3 or 8", "3或8", "x=3或x=8", "$3$ and $8$"],
}


def reward(text, answer):
    return score(reward_config(kind="math"), text, answer=answer).value


def are_equal(first, second):
    return math_verify.verify(math_verify.parse(f"${first}$"), math_verify.parse(f"${second}$"))


@pytest.mark.parametrize("latex", FORMS)
def test_every_form_of_a_result_scores_as_math_verify_scores_its_latex(latex):
    others = [latex, "8", "2", "3", "1"]
    expected = [float(are_equal(latex, other)) for other in others]
    assert expected == [1, 0, 0, 0, 0]
    for form in FORMS[latex]:
        assert [reward(rf"So \boxed{{{other}}}.", form) for other in others] == expected, form
        assert [reward(form, other) for other in others] == expected, form


@pytest.mark.parametrize(
    "reference",
    [
        "4x",
        "4 xy",
        "4 xyz",
        "4 abc",
        "4 i",
        r"4 \pi",
        "4 sin x",
        "4 squared",
        "4 or more",
        "4!",
        "4∛x",
        "4 ≠ x",
        "less than 4",
        "the square root of 4",
    ],
)
def test_a_variable_or_an_operation_is_not_a_unit(reference):
    assert not reward(r"\boxed{4}", reference)


@pytest.mark.parametrize(
    "latex",
    [
        *(r"\left(1, \frac{9}{2}\right)", r"(-\infty, 3]", r"\text{Monday}", "Monday", "6+9i"),
        *(r"\begin{pmatrix} 1 \\ 2 \end{pmatrix}", r"90^\circ", r"10\%", "y = 2x + 3", "52_8"),
    ],
)
def test_a_reference_in_latex_still_equals_itself(latex):
    assert (reward(rf"\boxed{{{latex}}}", latex), reward(r"\boxed{7}", latex)) == (1, 0)


def test_a_scale_word_may_be_written_out_or_left_to_the_question():
    texts = (r"\boxed{2500000}", r"\boxed{2.5}", r"\boxed{2.5 million}", r"\boxed{2.5 billion}")
    assert [reward(text, "$2.5 million") for text in texts] == [1, 1, 1, 0]
    assert [reward("The answer is $2.5 million.", text) for text in texts] == [1, 1, 1, 0]


def test_a_letter_may_be_a_unit_or_a_variable():
    assert [reward(rf"\boxed{{{text}}}", "2 N") for text in ("2", "2N", "2 L")] == [1, 1, 0]


def test_only_the_last_answer_tag_after_the_thought_counts():
    text = "<think><answer>5</answer></think><answer>6</answer> No: <answer>9</answer> in 2 steps"
    assert [reward(text, answer) for answer in "9652"] == [1, 0, 0, 0]
    text = "<|channel>thought\nIt is 9<channel|>It is 6"
    assert [reward(text, answer) for answer in "96"] == [0, 1]


def test_a_reference_with_several_quantities_is_unscored():
    assert reward(r"\boxed{20}", "3 hours 20 minutes") is None


def test_choice_reads_an_answer_tag():
    config = reward_config(kind="choice")
    assert [score(config, f"<answer>{x}</answer>", answer="B").value for x in "BC"] == [1, 0]


@pytest.mark.parametrize(
    "text",
    [
        *("It is 6", "It's 6.", "He is 6 years old.", "So, x = 6.", "A: 6", "x is 6", "- 6"),
        *("The answer is 6!", "The answer is 6 (B).", "Answer: 6 L", "The answer is 6 p.m."),
        *("The answer is 6 PM.", "The answer is 6L.", "The answer is 6 (2+4)"),
        *("The answer is 6, 7 was wrong", r"\boxed{6} <answer>six</answer>"),
    ],
)
def test_prose_with_only_short_words_scores_as_math_verify_scores_it(text):
    assert math_verify.verify(math_verify.parse("6"), math_verify.parse(text))
    assert [reward(text, answer) for answer in "67"] == [1, 0]


@pytest.mark.parametrize(("result", "reference"), [("9", "He is 9 years old."), ("ABC1", "ABC1")])
def test_a_reference_may_be_a_short_sentence_or_a_code(result, reference):
    assert [reward(rf"\boxed{{{text}}}", reference) for text in (result, "7")] == [1, 0]


def test_a_looping_response_is_read_in_linear_time():
    start = time.process_time()
    for piece in ("#", "1", "1,", "1万", "α"):
        _readings(piece * 30_000 + "\n6", _response_reading)
    assert time.process_time() - start < 2
