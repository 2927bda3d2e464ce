"""Near duplicates and benchmark items inside records."""

import random
import tracemalloc
from difflib import SequenceMatcher
from unittest.mock import Mock

import pytest

from megadistill.prepare.overlap import BenchmarkItems, NearDuplicates
from megadistill.prepare.refine.answer_measures import words_of
from megadistill.prepare.wording import small_edit, wording_of

WORDS = [f"word{number}" for number in range(5000)]


def text_of(seed: int, length: int = 120) -> str:
    return " ".join(random.Random(seed).choices(WORDS, k=length))


def test_duplicate_detection_ignores_case_and_punctuation() -> None:
    known = NearDuplicates(n=5, threshold=0.8)
    assert known.is_new("What is the capital of France, and why?")
    assert not known.is_new("what is the CAPITAL of france and why")
    assert known.is_new("What is the capital of Peru, and why not?")


def test_exercises_with_different_operators_are_not_duplicates() -> None:
    known = NearDuplicates(n=5, threshold=0.8)
    texts = ["What is 12 + 7?", "What is 12 - 7?", "What is 12*7?", "Is (3 + 4) > (2 + 6)?"]
    assert all(known.is_new(text) for text in [*texts, "Is (3 + 4) < (2 + 6)?"])
    assert not any(known.is_new(text) for text in ["What is 12+7 ?", "what is 12 * 7"])


INSTRUCTION = text_of(0, 100)
ANSWER = text_of(3, 20)
CASE = (
    "A man of sixty comes to the clinic with a cough that has lasted for three weeks. He smoked "
    "for many years, and he works in a quarry. He has lost weight, sleeps badly and sweats at "
    "night. The nurse finds a mild fever, and a test shows nitrite in his urine. He takes 5 mg of "
    "a drug for his heart every day. Which of these findings is typical of his illness?"
)


@pytest.mark.parametrize("template", ["{0}\n\n{1}", "{1}\n{0}", "{0} {1} {0}"])
@pytest.mark.parametrize("answer", ["", "Yes."])
def test_prompts_that_share_a_template_are_distinct(template: str, answer: str) -> None:
    inputs = ["house", "horse", "pain", "chest pain", "7", "-7", "0.7", "头痛", "头晕", "ไข้", "ไข่"]
    inputs += ["कल", "काल", "🙂", "🙁", "My ankle is swollen.", "My child swallowed a coin."]
    texts = [template.format(INSTRUCTION, one) for one in inputs]
    known = NearDuplicates(n=5, threshold=0.8)
    assert all(known.is_new(text, answer=answer) for text in texts)
    assert not any(known.is_new(f" {text.upper()}!", answer=answer) for text in texts)


@pytest.mark.parametrize(
    ("old", "new", "answers", "is_new"),
    [
        ("quarry", "qaurry", ("", ""), False),
        ("clinic", "clinnic", ("B", "B"), False),
        ("mild", "slight", (ANSWER, ANSWER), False),
        ("mild", "high", (ANSWER, "B"), True),
        ("5 mg", "50 mg", (ANSWER, ANSWER), True),
        ("5 mg", "5 g", ("", ""), True),
        ("is typical", "is not typical", ("B", "B"), True),
        ("5 mg", "5 Mg", ("A", "B"), True),
        ("5 mg", "5 Mg", ("A", "A"), False),
        ("5 mg", "5  mg", ("A", "B"), False),
        ("nitrite", "nitrate", ("", ""), True),
    ],
)
def test_an_edit_makes_a_copy_only_if_it_cannot_matter(old, new, answers, is_new) -> None:
    known = NearDuplicates(n=5, threshold=0.8)
    assert known.is_new(CASE, answer=answers[0])
    assert known.is_new(CASE.replace(old, new), answer=answers[1]) == is_new


def test_sampled_prompts_are_copies_if_they_are_similar() -> None:
    known = NearDuplicates(n=3, threshold=0.7, by_similarity=True)
    endings = ["in plain words", "to a young child", "with two examples"]
    assert known.is_new(CASE)
    assert all(known.is_new(f"Explain the tides {ending}") for ending in endings)
    assert not known.is_new(f"{CASE} Explain this {' and '.join(endings[:2])}")


def test_an_answer_that_many_prompts_have_does_not_make_them_copies() -> None:
    known = NearDuplicates(n=5, threshold=0.8)
    texts = [f"{INSTRUCTION}\n{letter * 3}" for letter in "abcdefgh"]
    assert all(known.is_new(text, answer=ANSWER) for text in texts)


def test_the_comparisons_per_prompt_are_bounded_under_a_shared_instruction(monkeypatch) -> None:
    known = NearDuplicates(n=5, threshold=0.8)
    is_copy = Mock(return_value=False)
    monkeypatch.setattr(known, "_is_copy", is_copy)
    assert all(known.is_new(f"{'so on ' * 9}{CASE} {letters(seed)}") for seed in range(1000))
    assert 0 < is_copy.call_count <= 2000


def letters(seed: int) -> str:
    return " ".join("".join(random.Random(seed + n / 99).sample("abcdefgh", 6)) for n in range(30))


def test_a_long_prompt_takes_little_memory() -> None:
    text = " ".join(f"w{number}" for number in range(200_000))
    known = NearDuplicates(n=5, threshold=0.8)
    tracemalloc.start()
    assert [known.is_new(text), known.is_new(text), known.is_new(f"{text} x")] == [
        True,
        False,
        True,
    ]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 3 * len(text)


@pytest.mark.parametrize("count", [2, 50])
@pytest.mark.parametrize("length", [3, 10, 40])
def test_a_benchmarks_instruction_is_no_leak_but_its_questions_are(count: int, length: int) -> None:
    questions = [text_of(seed, length) for seed in range(1, count + 2)]
    *leaked, other = (f"{INSTRUCTION} {question} {text_of(99, 30)}" for question in questions)
    items = BenchmarkItems(n=13, least=8, share=0.2)
    items.add("exam", [*leaked, leaked[0]])
    assert items.found_in(other) is None
    assert all(items.found_in(f"Solve this. {text}") == "exam" for text in leaked)
    rewrapped = f"{text_of(98, 500)} {questions[0]} {text_of(97, 500)}"
    assert items.found_in(rewrapped) == ("exam" if length >= 8 else None)


def test_unrelated_texts_are_not_duplicates() -> None:
    known = NearDuplicates(n=5, threshold=0.8)
    assert all(known.is_new(text_of(seed)) for seed in range(200))


def test_a_benchmarks_item_is_found_inside_a_longer_text() -> None:
    items = BenchmarkItems(n=13, least=8, share=0.2)
    items.add("medqa", [text_of(5, 40)])
    assert items.found_in(f"Consider this. {text_of(5, 40)} What now?") == "medqa"
    half = " ".join(text_of(5, 40).split()[10:30])
    assert items.found_in(f"{text_of(6)} {half} {text_of(7)}") == "medqa"
    assert items.found_in(text_of(8)) is None


def test_one_shared_sentence_does_not_count_as_contamination() -> None:
    items = BenchmarkItems(n=13, least=8, share=0.2)
    vitals = text_of(1, 15)
    items.add("medqa", [f"{text_of(2)} {vitals} {text_of(3)}"])
    assert items.found_in(f"{text_of(4)} {vitals} {text_of(5)}") is None


CHINESE = "一名四十五岁的男性患者因胸痛三小时入院、心电图显示下壁导联抬高、最可能的诊断是什么"
JAPANESE = "四十五歳の男性が三時間前からの胸の痛みで入院した。心電図で最も考えられる診断はどれか"
THAI = "ผู้ป่วยชายอายุสี่สิบห้าปีมาโรงพยาบาลด้วยอาการเจ็บหน้าอกสามชั่วโมง"


@pytest.mark.parametrize("item", [CHINESE, JAPANESE, THAI])
def test_a_benchmark_item_is_found_in_text_without_spaces(item: str) -> None:
    items = BenchmarkItems(n=13, least=8, share=0.2)
    items.add("exam", [item, "诊断是什么"])
    assert items.found_in(f"请回答 {item}?谢谢。") == "exam"
    assert items.found_in(item[:-2] + "吗") == "exam"
    assert items.found_in(item[: len(item) // 4]) is None
    assert (
        items.found_in("患者女性、三十岁、因发热两天就诊、血常规检查白细胞升高、应首先考虑哪种疾病")
        is None
    )
    assert items.counts == {"exam": {"looked_for": 1, "too_short": 1}}


@pytest.mark.parametrize("text", [CHINESE, JAPANESE, THAI])
def test_near_duplicates_are_found_in_text_without_spaces(text: str) -> None:
    known = NearDuplicates(n=5, threshold=0.6)
    assert known.is_new(text, answer=ANSWER)
    assert not known.is_new(f"{text[:-1]}吗?", answer=ANSWER)
    assert not known.is_new(f"{text}。")
    assert known.is_new(text[::-1])


def test_mixed_scripts_are_split_into_words_and_cjk_characters() -> None:
    assert words_of("The MRI显示L5椎间盘, très 한국어 단어 2カ") == [
        *("the", "mri", "显", "示", "l5", "椎", "间", "盘", "très", "한국어", "단어", "2", "カ")
    ]


def test_a_twelve_word_overlap_is_ignored_but_a_complete_short_item_matches() -> None:
    items = BenchmarkItems(n=13, least=8, share=0.2)
    items.add("long", [text_of(5, 40)])
    items.add("short", [text_of(9, 9), "too few words"])
    twelve = " ".join(text_of(5, 40).split()[10:22])
    assert items.found_in(f"{text_of(6)} {twelve} {text_of(7)}") is None
    assert items.found_in(f"so: {text_of(9, 9)}") == "short"
    assert items.found_in("these are too few words") is None


def test_near_duplicates_are_found_among_many_texts() -> None:
    known = NearDuplicates(n=5, threshold=0.8)
    texts = [f"{CASE} {letters(seed)} {CASE}" for seed in range(300)]
    assert all(known.is_new(text) for text in texts)
    assert not any(known.is_new(text.replace("quarry", "qaurry", 1)) for text in texts)


def test_a_text_is_split_into_words_numbers_and_minus_signs() -> None:
    wording = wording_of("Is  (3) - 4 = -1.5, or x-ray - **no** 中文?")
    assert " ".join(wording.tokens) == "is ( 3 ) - 4 = -1.5 or x ray no 中 文"
    assert wording.numbers == ("3", "-", "4", "=", "-1.5")


@pytest.mark.parametrize(
    ("pattern", "words"),
    [
        ("first {0} {0} end", 1),
        ("first {0} {0} last", 2),
        ("start now {0} {0}", 2),
        ("st art {0} {0} last", 1),
        ("first {0} extra {0} last", None),
        ("one two {0} {0} last", None),
    ],
)
def test_a_long_log_is_compared_without_a_long_diff(
    pattern: str, words: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    matcher = Mock(wraps=SequenceMatcher)
    monkeypatch.setattr("megadistill.prepare.wording.SequenceMatcher", matcher)
    log = " ".join(random.Random(0).choices(["get", "put", "hit", "miss"], k=1000))
    edit = small_edit(f"start {log} {log} end".split(), pattern.format(log).split())
    assert (edit and edit.words) == words
    assert all(len(call.args[1]) < 200 for call in matcher.call_args_list)
