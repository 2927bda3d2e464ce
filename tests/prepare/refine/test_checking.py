"""The reject list and the rule for answers that can be checked."""

import pytest

from megadistill.config.refine import RewriteConfig
from megadistill.prepare.refine.checking import (
    changed_content,
    names_an_input,
    rejection_reason,
    same_final_answer,
)
from megadistill.prepare.refine.rewriting import rules_of

RULES = rules_of(RewriteConfig(model="m"))


@pytest.mark.parametrize(
    "text",
    [
        "As the Reference Answer says, rest.",
        "Here is my response: rest.",
        "Compare your response with it.",
        "In YOUR OWN RESPONSE you may rest.",
        "Now it's your turn to rest.",
        "Now it\u2019s your turn to rest.",
        "  your turn: rest.",
    ],
)
def test_rewrites_that_mention_their_task_are_rejected(text: str) -> None:
    assert rejection_reason(text, "Rest.", RULES) == "mentions_task"


@pytest.mark.parametrize("text", ["It is your turning point.", "Rest, and refer to the answer."])
def test_ordinary_rewrites_are_accepted(text: str) -> None:
    assert rejection_reason(f"So: {text}", "Rest.", RULES) is None


def test_empty_rewrites_are_rejected() -> None:
    assert rejection_reason(" \n", "Rest.", RULES) == "empty"


@pytest.mark.parametrize(
    ("text", "answer", "same"),
    [
        ("It makes 72 in all.", "48 + 24 = 72\n#### 72", True),
        ("It makes 72.0, of 80.", "#### 72", False),
        ("Hence #### 72.00", "#### 72", True),
        ("It makes many.", "#### 72", False),
        ("... Final answer: D", "... Final answer: C. Left", False),
        ("... final answer is (C).", "... Final answer: C. Left", True),
        ("... the left one.", "... Final answer: C. Left", False),
        ("Anything.", "Rest.", True),
        ("#### 1234", "so it goes\n#### 1,234", True),
        ("The answer is 5.", "#### $5.00", True),
        ("The answer is 42.", "The answer is 42 apples.", True),
        ("The answer is 5.", "The answer is -5.", False),
        ("The answer is 5 or 6.", "The answer is 5.", False),
        ("Final answer: 5 g", "Final answer: 5 mg", False),
        ("Final answer: 5 mg", "Final answer: 5 g", False),
        ("Final answer: 5", "Final answer: 5 mg", False),
        ("**Final answer:** 5 milligrams", "Final answer: 5 mg", True),
        ("Final answer: 0.005 g", "Final answer: 5mg", True),
        ("The answer is 12 cm².", "The answer is 12 cm^2.", True),
        ("The answer is 12 cm.", "The answer is 12 cm^2.", False),
        ("So take 5 mg.", "Final answer: 5 mg", True),
        ("Final answer: 5 mg", "Final answer: 5 mg/kg", False),
        ("Final answer: 3 weeks", "Final answer: 3 days", False),
        ("Final answer: 5 drops", "Final answer: 5 tablets", False),
        ("Final answer: 5 mg weekly", "Final answer: 5 mg daily", False),
        ("Final answer: more than 5 mg", "Final answer: less than 5 mg", False),
        ("Final answer: 5", "Final answer: 5 million", False),
        ("Final answer: 5", "Final answer: 5%", False),
        ("答案是5克。", "答案是5毫克。", False),
        (r"\boxed{5 \text{ g}}", r"\boxed{5 \text{ mg}}", False),
        (r"It gives $\boxed{36}$.", r"It is $\boxed{36\pi}$.", False),
        (r"It gives $\boxed{36\pi}$.", r"It is $\boxed{36}$.", False),
        (r"It gives $\boxed{36 \pi}$.", r"It is $\boxed{36\pi}$.", True),
        ("The answer is 36.", "The answer is 36π.", False),
        (r"\boxed{0.5}", r"thus \boxed{\frac{1}{2}} holds", True),
        (r"\boxed{2x}", r"\boxed{2y}", False),
        ("The correct answer is B.", "The correct answer is C.", False),
        ("Answer: (C)", "The correct answer is C.", True),
        ("<answer>B</answer>", "<answer>C</answer>", False),
        ("Final answer: warfarin.", "The answer is **Warfarin**.", True),
        ("Final answer: not warfarin", "Final answer: warfarin", False),
        ("Final answer: vitamin D", "Final answer: vitamin A", False),
        ("No, it is safe.", "Yes, it is safe.", False),
        ("Final answer: (2, 1)", "Final answer: (1, 2)", False),
        ("Final answer: x - y", "Final answer: x + y", False),
        ("Final answer: 5 km/h", "Final answer: 5 mph", False),
        ("The treatment of choice is vitamin D.", "Vitamin D is the best treatment.", True),
        ("Hepatitis B is the commonest.", "The most common hepatitis is B. It spreads.", True),
        ("Verdict: guilty", "Verdict: innocent", False),
        ("Sleep helps.", "#### Treatment\nRest.", True),
    ],
)
def test_a_rewrite_must_preserve_a_verifiable_final_answer(
    text: str, answer: str, same: bool
) -> None:
    assert same_final_answer(text, answer) == same
    assert (rejection_reason(text, answer, RULES) is None) == same
    lenient = rules_of(RewriteConfig(model="m", check_final_answer=False))
    assert rejection_reason(text, answer, lenient) is None


def test_an_option_may_be_chosen_by_its_letter_or_by_its_text() -> None:
    question = "Which drug needs INR checks?\nA. Aspirin\nB. Heparin\nC. Warfarin"
    answer = "The correct answer is C."
    assert same_final_answer("The answer is warfarin.", answer, question)
    assert same_final_answer("Option C is correct.", answer, question)
    assert not same_final_answer("The answer is heparin.", answer, question)
    assert not same_final_answer("The answer is A and C.", answer, question)


@pytest.mark.parametrize(
    ("text", "answer", "reason"),
    [
        ("Take 500 mg.", "Take 5 mg.", "other_numbers"),
        ("Take 5 g.", "Take 5 mg.", "other_numbers"),
        ("Take 5 mcg.", "Take 5 mg.", "other_numbers"),
        ("Take 5 mg.", "Take 5 mg/kg.", "other_numbers"),
        ("Take it.", "Take 5 mg.", "other_numbers"),
        ("Take 5 mg, or up to 500 mg.", "Take 5 mg.", "other_numbers"),
        ("Smoking causes it in two ways.", "One of the causes is smoking.", None),
        ("Give 250 mg/50 mL.", "Give 250 mg/5 mL.", "other_numbers"),
        ("Store it at 4 °F.", "Store it at 4 °C.", "other_numbers"),
        ("It opened in 1998.", "It opened in 1989.", "other_numbers"),
        ("每天服用500毫克。", "每天服用5毫克。", "other_numbers"),
        ("Take 500 mg. Final answer: B", "Take 5 mg. Final answer: B", "other_numbers"),
        ("The dose is 5 milligrams.", "Take 5 mg.", None),
        ("Take 1,000 mg for 2 weeks.", "Take 1 g for 14 days.", None),
        ("Take 5 mg to 10 mg.", "Take 5-10 mg.", None),
        ("At 65 years, two things help: take 5 mg and rest.", "Take 5 mg and rest.", None),
        ("1. Take 5 mg.\n**2. Rest.**\nStep 3: Drink.", "Take 5 mg, rest and drink.", None),
        ("Take aspirin with it.", "Do not take aspirin with it.", "other_negation"),
        ("It isn't safe in pregnancy.", "It is safe in pregnancy.", "other_negation"),
        ("Do not eat. Do drink.", "Do not eat. Do not drink.", "other_negation"),
        ("Eat. Do not drink.", "Do not eat. Drink.", "other_negation"),
        ("Take A. Do not take B.", "Do not take A. Do not take B.", "other_negation"),
        ("Stop blood from flowing down the throat.", "Blood must not run down the throat.", None),
        ("Never take aspirin with it.", "Do not take aspirin with it.", None),
        ("It is safe, and not costly.", "It is safe and cheap.", None),
        ("Drink plenty of water.", "病人应该多喝水。", "other_script"),
        ("病人应该多喝水。", "Drink plenty of water.", "other_script"),
        ("病人应该多喝水。", "ผู้ป่วยควรดื่มน้ำ", "other_script"),
        ("患者需要多喝水。", "病人应该多喝水。", None),
        ("Take 5 micrograms.", "5 \u03bcg", None),
    ],
)
def test_changes_that_an_embedding_misses_are_found(
    text: str, answer: str, reason: str | None
) -> None:
    question = "What should a patient of 65 years do?"
    assert changed_content(text, answer, question, is_judged=False) == reason
    assert changed_content(text, answer, question, is_judged=False, is_lenient=True) == reason


@pytest.mark.parametrize(
    ("text", "answer", "earlier", "today"),
    [
        ("Take 5 mg twice a day.", "Take 5 mg once a day.", "other_numbers", None),
        ("Take 5 mg daily.", "Take 5 mg weekly.", "other_numbers", None),
        ("Avoid smoking.", "Do not smoke.", "other_negation", None),
        ("Take 5 mg daily.", "Take 5 mg/day.", None, "other_numbers"),
        ("It lasts two or three weeks.", "It lasts 2 to 3 weeks.", None, "other_numbers"),
        ("It makes 72 in all.", "48 + 24 = 72\n#### 72", None, "other_numbers"),
        (r"So \boxed{\sqrt{8}}", r"Thus \boxed{2\sqrt{2}}", None, "other_code"),
        ("Run `ls -a`.", "Run `ls -l`.", None, "other_code"),
    ],
)
def test_work_that_began_without_a_checker_keeps_its_rules(text, answer, earlier, today):
    assert changed_content(text, answer, "", is_judged=False, is_lenient=True) == earlier
    assert changed_content(text, answer, "", is_judged=False) == today


@pytest.mark.parametrize(
    ("text", "answer", "reason"),
    [
        ("Avoid smoking.", "Do not smoke.", None),
        ("Patients are unable to walk.", "Patients cannot walk.", None),
        ("A fever above 100.4 °F (38 °C) needs care.", "Fever above 100.4 °F needs care.", None),
        ("About half of them inherit it.", "About 50% inherit it.", None),
        ("It is 5/6 of 12.\n#### 10", "12 / 60 = 0.2, and 0.2 * 50 = 10\n#### 10", None),
        ("It is 5/6 of 12.\n#### 11", "0.2 * 50 = 10\n#### 10", "other_final_answer"),
        ("Rest well. Take 500 mg.", "Take 5 mg and rest.", "other_numbers"),
        ("Rest well. Take aspirin.", "Do not take aspirin. Rest.", "other_negation"),
    ],
)
def test_judges_are_overruled_only_by_a_plain_contradiction(text, answer, reason):
    assert changed_content(text, answer, "", is_judged=True) == reason


def test_a_percent_sign_may_be_added_if_the_question_asks_for_a_percentage():
    assert same_final_answer("The answer is 25%.", "#### 25", "What percent of 80 is 20?")
    assert not same_final_answer("The answer is 25%.", "#### 25", "What is a quarter of 100?")


@pytest.mark.parametrize(
    ("fused", "row", "expected"),
    [
        ("Answer A is correct.", "Where was she born? A town in Norway.", True),
        ("Yes, answer B says the same.", "Where was she born? In Oslo.", True),
        ("<answer_a>\nIn Oslo.", "Where was she born? A. Oslo B. Lima", True),
        ("Answer A is correct.", "Where was she born? (A) Oslo (B) Lima", False),
        ("Answer A is correct.", "Where was she born?\nA. Oslo\nB. Lima", False),
        ("Answer A is correct.", "What causes this? A virus, such as hepatitis B.", True),
        ("Answer A is correct.", "Where?\nA - Oslo\nB - Lima", False),
        ("Answer A is correct.", "Where? **A** Oslo **B** Lima", False),
        ("Answer A is correct.", 'Where? {"A": "Oslo", "B": "Lima"}', False),
        ("Answer A is correct.", "\u54ea\u91ccA\u3001\u5317\u4eacB\u3001\u4e0a\u6d77", False),
        ("Answer A is correct.", "Q: What is it?\nA: Hepatitis B.", True),
        ("Answer A is correct.", "Is plan A's fee below plan B's? Yes.", True),
        ("Answer A is correct.", "Do A-levels cover B-cells? Yes.", True),
        ("Answer a question in Oslo.", "Where was she born? In Oslo.", False),
        ("Write <answer_a>.", "Which tag do I use? <answer_a>", False),
    ],
)
def test_a_fusion_may_name_an_option_but_not_its_inputs(fused, row, expected):
    assert names_an_input(fused, row) == expected
