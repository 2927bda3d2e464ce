"""Which training rows give a held-out row away. All texts are model-written."""

# ruff: noqa: RUF001 - the texts are in many scripts
import random

import pytest

from megadistill.prepare import leaks
from megadistill.prepare.leaks import find_leaks

TEMPLATE = (
    "You are the routing assistant of a large retail bank. Read the message of the customer below, "
    "think about what the customer wants, and reply with the name of one queue and nothing else."
)
PASSAGE = (
    "The harbor of Velmora was built by Anna Reed and rebuilt by Ben Stone after a storm had sunk "
    "most of the fleet. Its lighthouse still guides the ferries that cross the strait every night."
)


def chat(*texts, system=None):
    turns = [{"role": ("user", "assistant")[i % 2], "content": t} for i, t in enumerate(texts)]
    return [{"role": "system", "content": system}, *turns] if system else turns


def is_leak(first, second):
    forward, backward = find_leaks([first], [second]), find_leaks([second], [first])
    assert forward == backward
    return forward == [[0]]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("Where is my top-up?", "  where is my\ttop up"),
        ("What is (are) gout ?", "what is are gout"),
        ("Don’t charge me **twice**!", "dont charge me twice"),
        ("What is 12 + 7?", "what is １２+７"),
        ("我的卡什么时候到？", "我的卡 什么时候到"),
        ("カードは、いつ届きますか。", "ｶｰﾄﾞはいつ届きますか"),
        ("카드가 언제 도착하나요?", "카드가 언제도착하나요"),
        ("متى تصل بطاقتي؟", "متى تصل بطاقتـي"),
        ("मेरा कार्ड कब आएगा।", "मेरा कार्ड कब आएगा?"),
        ("บัตรจะมาถึงเมื่อไหร่?", "บัตร จะมาถึง เมื่อไหร่"),
        ("«Где моя карта?»", "ГДЕ МОЯ КАРТА"),
    ],
)
def test_the_same_prompt_in_another_form_is_a_leak_whatever_its_answer(first, second):
    assert is_leak(chat(first, "one answer"), chat(second, "another"))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("When will my replacement card arrive?", "When will my replacment card arrive?"),
        ("When will my replacement card arrive?", "Please, when will my replacement card arirve?"),
        ("我的新银行卡什么时候能寄到家里？", "请问我的新银行卡什么时候能寄到家里？"),
        ("新しいカードはいつ自宅に届きますか", "新しいカードはいつ頃自宅に届きますか"),
        ("บัตรใหม่ของฉันจะมาถึงเมื่อไหร่", "บัตรใหม่ของฉันจะมาถึงเมื่อไหร่คะ"),
        ("Когда придёт моя новая карта?", "Когда придет моя новая карта?"),
    ],
)
def test_a_small_edit_is_a_leak_if_the_answer_is_the_same(first, second):
    assert is_leak(chat(first, "card_arrival"), chat(second, "Card arrival."))
    assert not is_leak(chat(first, "card_arrival"), chat(second, "card_linking"))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("What is 2 + 2?", "What is 2 * 2?"),
        ("Is 17 a prime number or not, and why?", "Is 19 a prime number or not, and why?"),
        ("Round 1.5 to the nearest even number.", "Round 15 to the nearest even number."),
        ("Add the numbers 1 23 and tell me the sum.", "Add the numbers 12 3 and tell me the sum."),
        ("绝对值是-5吗", "绝对值是5吗"),
        ("(1 + 2) * 3", "1 + (2 * 3)"),
        ("French: hello", "German: hello"),
        ("Is C++ fast?", "Is C# fast?"),
        ("Where is Iran?", "Where is Iraq?"),
        ("दिन", "दान"),
        ("👍", "👎"),
    ],
)
def test_another_number_operator_or_subject_is_no_leak_even_with_the_same_answer(first, second):
    assert not is_leak(chat(first, "yes"), chat(second, "yes"))


@pytest.mark.parametrize(
    "text", ["How {} I freeze my card while I am abroad?", "我在国外的时候{}冻结我的银行卡吗"]
)
def test_a_replaced_word_is_a_leak_only_if_the_answer_is_not_a_label(text):
    words = ("can", "do") if text.isascii() else ("能", "要")
    held_out, twin = (chat(text.format(word), "Tap Freeze in the app.") for word in words)
    others = [chat(f"Question {n}", "Tap Freeze in the app.") for n in range(3)]
    assert find_leaks([held_out], [twin]) == [[0]]
    assert find_leaks([held_out], [twin, *others]) == [[]]


def test_without_answers_a_typo_is_a_leak_but_another_word_is_not():
    first = chat("Explain why the moon is visible by day.")
    assert is_leak(first, chat("Explain why the moon is visable by day."))
    assert not is_leak(first, chat("Explain why the moon is not visible by day."))
    assert not is_leak(first, chat("Explain why the sun is visible by day."))


@pytest.mark.parametrize("place", ["system", "prompt", "passage", "demonstration"])
def test_rows_that_only_share_a_long_text_are_no_leaks(place):
    things = ["card", "loan", "wallet", "cheque", "pension", "transfer", "mortgage", "account"]
    states = ["lost", "late", "frozen", "blocked", "missing", "expired", "wrong", "declined"]
    texts = [*things, *(f"{thing} {state}" for thing in things for state in states)]
    build = {
        "system": lambda text: chat(text, "support", system=TEMPLATE),
        "prompt": lambda text: chat(f"{TEMPLATE}\nMessage: {text}\nQueue:", "support"),
        "passage": lambda text: chat(f"{PASSAGE} {text}?", "no"),
        "demonstration": lambda text: chat(TEMPLATE, "Understood.", text, "support"),
    }[place]
    rows = [build(text) for text in texts]
    training = [row for index, row in enumerate(rows) if index % 5]
    assert not any(find_leaks(rows[::5], [*training, chat(TEMPLATE, "Understood.")]))


def test_the_turns_of_a_conversation_leak_each_other_in_both_directions():
    texts = ["Who built it?", "Anna Reed.", "And then?", "A storm.", "When?", "In May."]
    short, long = chat(*texts[:2], system=PASSAGE), chat(*texts, system=PASSAGE)
    assert is_leak(short, long)
    assert is_leak(chat(texts[0], "<think>It says so.</think>Anna Reed."), chat(*texts))
    assert is_leak(chat(texts[0]), chat(*texts[:3]))
    assert not is_leak(short, chat(*texts, system=TEMPLATE))
    assert not is_leak(chat("Hi", "Hello", *texts[:2]), chat("Hi", "Hello", *texts[2:4]))


def test_a_history_inside_the_prompt_is_a_conversation_too():
    first = chat("User: Who built it?\nAssistant:", "Anna Reed.")
    second = chat("User: Who built it?\nAssistant: Anna Reed.\nUser: When?\nAssistant:", "In May.")
    assert is_leak(first, second)


def test_the_index_finds_what_comparing_every_pair_finds(monkeypatch):
    rng = random.Random(0)
    words = ["".join(rng.choices("abcdefghij", k=6)) for _ in range(300)]
    prompts = [rng.sample(words, 12) for _ in range(100)]
    edited = [[*one[:i], "please", *one[i:]] for one in prompts[:50] for i in [rng.randrange(13)]]
    training = [*edited, *(rng.sample(words, 12) for _ in range(50))]
    sets = [[chat(" ".join([TEMPLATE, *one]), "label") for one in s] for s in (prompts, training)]
    expected = [[index] for index in range(50)] + [[]] * 50
    assert find_leaks(*sets) == expected
    monkeypatch.setattr(leaks, "MAX_CANDIDATES", 1000)
    assert find_leaks(*sets) == expected
