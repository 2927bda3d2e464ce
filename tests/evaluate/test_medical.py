"""Sixty ways to end an answer, and what counts as its letter."""

import json
from pathlib import Path

import pytest

from megadistill.config import EvaluateConfig, RunConfig, load, parse
from megadistill.data.sources import OPTIONS, read_pool
from megadistill.data.split import is_heldout
from megadistill.evaluate.benchmarks import get_benchmark, read_items
from megadistill.evaluate.benchmarks.letters import final_letter
from megadistill.evaluate.benchmarks.medical import choice_item, score
from megadistill.evaluate.generating import ItemsArguments
from megadistill.evaluate.protocol import Score
from megadistill.evaluate.rescoring import rescore
from megadistill.evaluate.scoring import COLUMNS, to_row
from megadistill.inference.blocks import read_rows_of, write_rows
from megadistill.launch.workflow.shards import KnownFile
from megadistill.prepare.refine.checking import same_final_answer
from megadistill.trainer.rewards.functions import Response, load_reward
from tests.trainer.rewards.test_functions import reward_config

STYLES: list[tuple[str, str | None]] = [
    ("Final answer: A", "A"),
    ("**Final Answer:** The patient most likely needs ibuprofen.\n\n\\boxed{B}", "B"),
    ("Final Answer: B\n\nNote: my final answer is based on the guidelines.", "B"),
    ("### Final Answer\n\n**B. Ibuprofen therapy**", "B"),
    ("Final answer: B.", "B"),
    ("Final answer: (C)", "C"),
    ("Final answer: D)", "D"),
    ("Final answer: **A**", "A"),
    ("**Final answer: B**", "B"),
    ("**Final answer:** C", "C"),
    ("Final answer: **(D)**", "D"),
    ("final answer: A", "A"),
    ("FINAL ANSWER: B", "B"),
    ("Final Answer: C", "C"),
    ("Final answer:D", "D"),
    ("Final answer:\nA", "A"),
    ("Final answer:\n\n**B**", "B"),
    ("Final answer:   C", "C"),
    ("Final answer: D. Digoxin", "D"),
    ("Final answer: A: aspirin", "A"),
    ("Final answer: B - because", "B"),
    ("Final answer: (C) Statin", "C"),
    ("**Final answer**: (D) Digoxin", "D"),
    ("Final answer: A\nFinal answer: B", "B"),
    ("First I thought Final answer: C. No. Final answer: D", "D"),
    ("Final answer: E", "E"),
    ("Final answer: J", "J"),
    ("Final answer: I", "I"),
    ("Reasoning...\n\nFinal answer: F\n", "F"),
    ("## Final answer: G", "G"),
    ("> Final answer: H", "H"),
    ("Final answer: a statin", None),
    ("Final answer: B<|im_end|>", "B"),
    ("\\boxed{A}", "A"),
    ("$\\boxed{B}$", "B"),
    ("\\boxed{\\text{C}}", "C"),
    ("\\boxed{ D }", "D"),
    ("\\boxed{\\text{A. aspirin}}", "A"),
    ("\\boxed{B. beta blocker}", "B"),
    ("so \\boxed{A}, no, \\boxed{C}", "C"),
    ("\\boxed{A} Final answer: B", "B"),
    ("Final answer: \\boxed{D}", "D"),
    ("Final answer: $\\boxed{A}$", "A"),
    ("**Final answer:** **(A)**", "A"),
    ("Final answer: Z", None),
    ("Final answer: none of these", None),
    ("Final answer: Aspirin", None),
    ("Final answer: Both A and B", None),
    ("Final answer: 1", None),
    ("Final answer is A", "A"),
    ("The answer is B", None),
    ("Answer: C", None),
    ("D", None),
    ("A. aspirin", None),
    ("", None),
    ("I cannot answer this.", None),
    ("Final answer:", None),
    ("Final answer - A", None),
    ("\\boxed{}", None),
    ("\\boxed{42}", None),
    ("**Final answer:** none", None),
    ("Final ans: B", None),
    ("The final answer: C", "C"),
]


def test_at_least_sixty_answer_styles_are_covered() -> None:
    assert len({style for style, _ in STYLES}) >= 60


@pytest.mark.parametrize(("answer", "letter"), STYLES)
def test_the_final_letter_is_extracted(answer: str, letter: str | None) -> None:
    assert final_letter(answer) == letter


DRUGS = {"A": "a 45-year-old man", "B": "Left hemisection", "C": "aspirin", "D": "Rest"}
MICROBES = dict(
    zip("ABCDE", ["Amoeba", "Bacillus", "Candida", "E. coli", "Echovirus"], strict=True)
)


@pytest.mark.parametrize(
    ("answer", "choices", "letter"),
    [
        ("\\boxed{Aspirin}", DRUGS, "C"),
        ("\\boxed{(D)}", DRUGS, "D"),
        ("\\boxed{\\textbf{B}}", DRUGS, "B"),
        ("Final answer: [B]", DRUGS, "B"),
        ("Final answer: $B$", DRUGS, "B"),
        ("Final answer: `B`", DRUGS, "B"),
        ("Final answer\uff1aB", DRUGS, "B"),
        ("Final answer is B", DRUGS, "B"),
        ("The final answer is: **B**", DRUGS, "B"),
        ("Final answer: I think it is C", DRUGS, "C"),
        ("Final answer: the correct option is C", DRUGS, "C"),
        ("Final answer: C because it thins the blood", DRUGS, "C"),
        ("Final answer: A 45-year-old woman", DRUGS, None),
        ("Final answer: A a 45-year-old man", DRUGS, "A"),
        ("Final answer: I am not sure", dict.fromkeys("ABCDEFGHI", "x"), None),
        ("Final answer: E. coli", DRUGS, None),  # there is no E
        ("Final answer: E. coli", MICROBES, "D"),
        ("Final answer: E. Echovirus", MICROBES, "E"),
        ("Final answer: B. left hemisection", DRUGS, "B"),
        ("Final answer: A's father", DRUGS, None),
        ("Final answer: both", DRUGS, None),
        ("Final answer: B or C", DRUGS, None),
        ("Final answer: (B), (C)", DRUGS, None),
        ("Final answer: B, because A is wrong", DRUGS, "B"),
        ("Final answer: C and not B", DRUGS, "C"),
        ("Final answer: C, a beta blocker", DRUGS, "C"),
        ("Final answer: (C), a beta blocker", DRUGS, "C"),
    ],
)
def test_only_valid_option_letters_are_extracted(
    answer: str, choices: dict[str, str], letter: str | None
) -> None:
    assert final_letter(answer, choices) == letter


TERMS = [
    *("C-peptide", "D\u2011dimer", "B cells", "G protein", "H pylori", "A patient with fever"),
    *("E. coli", "E. Coli", "*C. difficile*", "C.diff", "B. anthracis spores", "Vitamin D"),
    *("F = qE", "E=mc^2", "\\mathbf{F} = m\\mathbf{a}", "$E$ = h\\nu", "E \\propto 1/r", "A - B"),
    *("B_{12}", "B\u2081\u2082", "C_6H_6", "H^+", "[H+]", "[A][B]", "C(=O)OH", "(E)-2-butene"),
    *("A/G ratio", "A:G ratio", "H&E stain", "B+", "A-", "B positive", "D.C.", "E[X]", "F(x)"),
    *("I only", "I and III", "I, II and III", "B and T cells", "**B** lymphocytes", "A and B"),
    *(
        "I think",
        "G \u2192 T",
        "\\Delta G",
        "D/2",
        "A \\cup B",
        "C > 0",
        "J per mole",
        "I would guess",
        "A given dose",
    ),
]
FILLERS = {letter: f"filler {number}" for number, letter in enumerate("ABCDEFGHIJ")}
FORMS = ["Final answer: {}", "**Final answer: {}**", "The final answer is {}.", "$\\boxed{{{}}}$"]


@pytest.mark.parametrize("term", TERMS)
def test_a_word_or_formula_is_the_option_with_that_text_or_none(term: str) -> None:
    for answer in (form.format(term) for form in FORMS):
        assert final_letter(answer) is None
        assert final_letter(answer, FILLERS) is None
        for letter in FILLERS:
            assert final_letter(answer, FILLERS | {letter: term}) == letter


@pytest.mark.parametrize(
    "form",
    [
        *("{0}", "{0}. {1}", "{0}) {1}", "({0}) {1}", "{0}: {1}", "{0} - {1}", "{0} ({1})"),
        *("**{0}**. {1}", "**{0}. {1}**", "{0} {1}", "<{0}>", "\\({0}\\)", "**Option {0}**"),
        *("{1} ({0})", "\\boxed{{\\text{{{0}. }} {1}}}", "{0}. {1}. It fits best.", "{0} \u2705"),
        *(
            "{0} is correct",
            "{0}</answer>",
            "({0}) {1} fits best",
            "{0}\u3002",
            "__{0}__",
            "{0}<|endoftext|>more",
            "\\fbox{{{0}}}",
            "{0} => {1}",
            "I would say {0}",
        ),
    ],
)
def test_a_label_counts_whatever_its_option_says(form: str) -> None:
    for term in TERMS:
        for letter in "ACI":
            answer = f"Final answer: {form.format(letter, term)}"
            assert final_letter(answer, FILLERS | {letter: term}) == letter, answer


@pytest.mark.parametrize(
    ("answer", "options", "letter"),
    [
        ("Aa", ["AA", "Aa", "aa"], "B"),
        ("A", ["O", "A", "B"], "A"),
        ("rest", ["Rest", "Rest", "Ice"], None),
        ("C-peptide, because it is secreted with insulin", ["C-peptide", "x", "y"], "A"),
        ("I think it is the liver.", ["Spleen", "Liver"], "B"),
        ("C. Gattii infection", ["C. gattii", "x", "y"], None),
        ("B cells", ["x", "Cells of the liver"], None),
        ("\\beta", ["$\\alpha$", "$\\beta$"], "B"),
        ("-2", ["2", "-2"], "B"),
    ],
)
def test_an_option_is_named_only_by_its_own_text(answer, options, letter) -> None:
    choices = dict(zip("ABC", options, strict=False))
    assert final_letter(f"Final answer: {answer}", choices) == letter


ROW = {"question": "Which?", "options": {"A": "a", "B": "b"}, "answer_idx": "B"}


def test_the_question_prompt_follows_the_protocol(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(json.dumps(ROW))
    (item,) = read_items("medqa", str(tmp_path / "a.jsonl"))
    lines = item.messages[0]["content"].splitlines()
    assert lines[:3] == ["Which?", "A. a", "B. b"]
    assert lines[-1].endswith("end with a line `Final answer: <letter>`.")
    assert score(item, "Final answer: B").value == 1.0
    assert score(item, "so B").details == {"no_answer": 1.0}


DIABETES = {"A": "Aspirin", "B": "Metformin", "C": "Warfarin", "D": "Insulin"}


@pytest.mark.parametrize(
    ("answer", "letter"),
    [
        ("It lowers glucose. The answer is B.", "B"),
        ("The correct answer is **B. Metformin**.", "B"),
        ("It lowers glucose.\n\n**Answer**: B\n\nThis answer is in every guideline.", "B"),
        ("## Answer\n\nB. Metformin\n\nIt lowers glucose.", "B"),
        ("<Answer>\nB\n</Answer>", "B"),
        ("<answer>It lowers glucose.</answer>\nFinal answer: B", "B"),
        ('{"reason": "It lowers glucose", "answer": "B"}', "B"),
        ("\u7b54\u6848\uff1aB", "B"),
        ("B", "B"),
        ("Metformin.", "B"),
        ("Final answer: (b) Metformin", "B"),
        ("b) Metformin", "B"),
        ("The most appropriate drug is:\n\n**B. Metformin**\n\nIt lowers glucose.", "B"),
        ("All things considered, the correct option is (B).", "B"),
        ("A is incorrect, and option B is correct.", "B"),
        ("B. Metformin\n\nWhy not the others?\nA. Aspirin thins the blood.\nC. So does it.", "B"),
        ("A. Aspirin thins the blood.\nB. Metformin lowers glucose.\n\nB", "B"),
        ("At first, the answer is B. But his kidneys fail, so the answer is D.", "D"),
        ("The answer is B or D.", None),
        ("The answer is not B.", None),
        ("I would not choose B.", None),
        ("A patient like this needs a drug.", None),
        ("(a) First, we need his weight.\n(b) Then the dose follows from", None),
        ("**A. Aspirin**: It thins the blood.\n**B. Metformin**: It", None),
    ],
)
def test_benchmarks_and_rewards_read_the_same_stated_option(answer, letter) -> None:
    item = choice_item("q", "Which drug?", DIABETES, "B")
    assert score(item, answer).extracted == letter
    response = Response(
        messages=item.messages, text=answer, answer="B", columns={OPTIONS: DIABETES}
    )
    for kind in ("choice", "multiple_choice"):
        assert load_reward(reward_config(kind=kind))(response).value == (letter == "B")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"answer_idx": "C"}, "row 1.* 'C'.* A, B"),
        ({"options": {"A": "a", "C": "c"}}, "row 1.* 'AC'"),
        ({"options": None}, "row 1.* no options"),
    ],
)
def test_a_bad_row_is_reported(tmp_path: Path, change: dict[str, object], message: str) -> None:
    (tmp_path / "a.jsonl").write_text(json.dumps(ROW | change))
    with pytest.raises(ValueError, match=message):
        list(read_items("medqa", str(tmp_path / "a.jsonl")))
    (tmp_path / "b.jsonl").write_text(json.dumps({"question": "q"}))
    with pytest.raises(ValueError, match="row 1 has no field 'answer_idx'"):
        list(read_items("medqa", str(tmp_path / "b.jsonl")))


def test_heldout_questions_are_excluded_from_the_embedded_training_runs() -> None:
    configs = Path(__file__).parents[2] / "configs" / "embedded"
    data = load(RunConfig, configs / "camopd_medical.yaml").data
    never_trained_on = {
        record.id
        for record in read_pool(data.pools["medical"])
        if is_heldout(record.id, data.heldout_fraction)
    }
    items = list(read_items("medical_heldout", "packaged"))
    assert {item.id for item in items} == never_trained_on
    assert len(items) == get_benchmark("medical_heldout").size
    assert {item.reference for item in items} == {"A", "B", "C", "D"}


def test_stored_answers_are_rescored_without_touching_their_shard(tmp_path: Path) -> None:
    questions = tmp_path / "questions.jsonl"
    questions.write_text(json.dumps(ROW | {"options": {"A": "Insulin", "B": "A-fib"}}))
    (item,) = read_items("medqa", str(questions))
    answer = {"item": item.id, "written": "Final answer: A-fib", "finish_reason": "stop"}
    rows = [
        to_row(item, answer, Score(value=0.0, extracted="A")),
        to_row(item, answer, Score(value=0.0, weight=0.0, hole="timeout")),
    ]
    shard = tmp_path / "shard.parquet"
    write_rows(shard, rows, COLUMNS)
    file = tmp_path / "medqa.parquet"
    file.hardlink_to(shard)
    tree = {
        "name": "e",
        "systems": {"s": {"kind": "serve", "path": "unused"}},
        "benchmarks": {"medqa": {"path": str(questions)}},
    }
    items = ItemsArguments(
        benchmark="medqa",
        kind="medqa",
        items=KnownFile.of(questions),
        limit=None,
        block=1,
        gpu=False,
    )
    rescore(parse(EvaluateConfig, tree), items, file)
    found = [(row["extracted"], row["value"], row["hole"]) for row in read_rows_of(file)]
    assert found == [("B", 1.0, None), (None, 0.0, "timeout")]
    assert read_rows_of(shard)[0]["extracted"] == "A"


def test_a_rewrite_may_not_change_the_species() -> None:
    assert not same_final_answer("Final answer: E. faecalis", "Final answer: E. coli")
    assert same_final_answer("Final answer: E", "Final answer: E. aspirin")
