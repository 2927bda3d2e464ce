"""Alignment of two tokenizers, checked against their own encoders and decoders."""

import unicodedata
from dataclasses import replace
from functools import cache
from itertools import accumulate, pairwise, permutations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from transformers.convert_slow_tokenizer import bytes_to_unicode

from megadistill.data.tokens.alignment import UNALIGNED, Aligner
from megadistill.data.tokens.token_bytes import TokenBytes
from megadistill.types import ABSENT_ID, ABSENT_LOGPROB, TokenScores, TokenSpan, TopK
from tests.helpers.tiny import float32, make_rollout, make_tokenizer
from tests.helpers.vocabularies import TEXTS, byte_level, composing, permuted, sentencepiece

MAKERS = {
    "chatml": byte_level,
    "headers": lambda: byte_level(300, TEXTS[1:], headers=True),
    "sentencepiece": sentencepiece,
    "nfc": composing,
}
LOSSLESS = list(permutations(["chatml", "headers", "sentencepiece"], 2))
BYTE_OF = {character: byte for byte, character in bytes_to_unicode().items()}
WORDS = [*" ".join(TEXTS).split(), " ", "  ", "\n", "e\u0301", "👩‍👩‍👧", "</think>", "<call>"]
LOOKALIKES = ["<|end|>", "<eot>", "</s>", "<s>", "<bos>"]
texts = st.lists(
    st.sampled_from(WORDS)
    | st.text(st.characters(codec="utf-8", exclude_characters="▁"), max_size=3),
    min_size=1,
    max_size=12,
).map("".join)
seeded = settings(derandomize=True, database=None, deadline=None, max_examples=40)


@cache
def tokenizer(kind):
    return MAKERS[kind]()


@cache
def aligner(student, teacher):
    return Aligner(TokenBytes(tokenizer(student)), TokenBytes(tokenizer(teacher)))


def bytes_of(kind, token_id):
    name = tokenizer(kind).convert_ids_to_tokens(int(token_id))
    if name in tokenizer(kind).get_added_vocab():
        return name.encode()
    if kind != "sentencepiece":
        return bytes(BYTE_OF[character] for character in name)
    return bytes.fromhex(name[3:5]) if name.startswith("<0x") else name.replace("▁", " ").encode()


def spans(kind, ids, start=0):
    bounds = accumulate((len(bytes_of(kind, token_id)) for token_id in ids), initial=start)
    return list(pairwise(bounds))


def lead(kind):
    return int(kind == "sentencepiece")


def encode(kind, text):
    """Tokenize an answer as the kind's chat template would, with control tokens read as text."""
    return tokenizer(kind).encode(
        " " * lead(kind) + text, add_special_tokens=False, split_special_tokens=True
    )


def response(ids, finish_reason="length"):
    rollout = make_rollout([-1.0] * len(ids), finish_reason=finish_reason)
    return replace(rollout, response_ids_R=np.asarray(ids, np.int32))


@pytest.mark.parametrize(("student", "teacher"), LOSSLESS)
@seeded
@given(text=texts.filter(bool))
def test_exactly_the_tokens_that_cover_the_same_bytes_are_aligned(student, teacher, text):
    ids = encode(student, text)
    alignment = aligner(student, teacher).align(response(ids))
    expected = encode(teacher, text)
    assert alignment.token_ids_T.tolist() == expected
    theirs = {span: n for n, span in enumerate(spans(teacher, expected, -lead(teacher)))}
    ours = spans(student, ids, -lead(student))
    assert alignment.positions_R.tolist() == [theirs.get(span, UNALIGNED) for span in ours]


@pytest.mark.parametrize(("student", "teacher"), LOSSLESS)
@seeded
@given(data=st.data())
def test_any_sampled_ids_keep_their_bytes_even_if_they_are_not_utf8(student, teacher, data):
    ids = st.lists(st.integers(0, len(tokenizer(student)) - 1), min_size=1, max_size=20)
    ids = [*encode(student, "a"), *data.draw(ids)]
    alignment = aligner(student, teacher).align(response(ids))
    ours = [bytes_of(student, token_id) for token_id in ids]
    theirs = [bytes_of(teacher, token_id) for token_id in alignment.token_ids_T]
    assert b"".join(theirs)[lead(teacher) :] == b"".join(ours)[lead(student) :]
    for index, position in enumerate(alignment.positions_R):
        if position != UNALIGNED:
            assert theirs[position] == ours[index]
            assert b"".join(theirs[position:]) == b"".join(ours[index:])


@seeded
@given(text=texts.filter(bool))
def test_a_normalizer_unaligns_only_the_text_that_it_changes(text):
    ids = encode("chatml", f"{text}\n1")
    alignment = aligner("chatml", "nfc").align(response(ids))
    assert alignment.token_ids_T.tolist() == encode("nfc", f"{text}\n1")
    assert alignment.positions_R[-1] == len(alignment.token_ids_T) - 1
    for token_id, position in zip(ids, alignment.positions_R, strict=True):
        if position != UNALIGNED:
            assert bytes_of("nfc", alignment.token_ids_T[position]) == bytes_of("chatml", token_id)
    assert (np.diff(alignment.positions_R[alignment.aligned_R]) > 0).all()


def test_a_decomposed_accent_is_unaligned_for_a_teacher_that_composes_it():
    ids = encode("chatml", unicodedata.normalize("NFD", "1ü2"))
    aligned = aligner("chatml", "nfc").align(response(ids)).aligned_R
    assert aligned.tolist() == [True, False, False, False, True]


@pytest.mark.parametrize(("student", "teacher"), LOSSLESS)
def test_the_end_of_the_turn_is_mapped_to_the_teachers(student, teacher):
    def after_prompt(kind):
        chat = [{"role": "user", "content": "?"}, {"role": "assistant", "content": "the answer"}]
        render = tokenizer(kind).apply_chat_template
        start = len(render(chat[:1], add_generation_prompt=True, return_dict=False))
        ids = render(chat, return_dict=False)[start:]
        return ids[: ids.index(tokenizer(kind).eos_token_id) + 1]

    alignment = aligner(student, teacher).align(response(after_prompt(student), "stop"))
    assert alignment.token_ids_T.tolist() == after_prompt(teacher)
    assert alignment.positions_R[-1] == len(alignment.token_ids_T) - 1


def test_an_ending_of_two_tokens_has_their_joint_probability():
    rollout = response([*encode("chatml", "1"), tokenizer("chatml").eos_token_id], "stop")
    translator = aligner("chatml", "sentencepiece")
    alignment = translator.align(rollout)
    assert tokenizer("sentencepiece").convert_ids_to_tokens(alignment.token_ids_T[-2:]) == [
        "▁",
        "</s>",
    ]
    scores = TokenScores(logprobs_R=float32([-1, -2, -4, -8]))
    assert translator.student_scores(alignment, scores, rollout).logprobs_R.tolist() == [-2, -12]


@pytest.mark.parametrize(("student", "teacher"), LOSSLESS)
@pytest.mark.parametrize("text", LOOKALIKES)
def test_text_that_looks_like_a_control_token_stays_text(student, teacher, text):
    alignment = aligner(student, teacher).align(response(encode(student, text)))
    special = {i for i, t in tokenizer(teacher).added_tokens_decoder.items() if t.special}
    assert special.isdisjoint(alignment.token_ids_T.tolist())


def test_added_tokens_are_aligned_if_the_teacher_has_them():
    ids = tokenizer("chatml").convert_tokens_to_ids(["[TOOL]", "</think>", "<call>", "<|start|>"])
    alignment = aligner("chatml", "headers").align(response(ids))
    assert alignment.aligned_R.tolist() == [True, True, False, False]
    assert tokenizer("headers").decode(alignment.token_ids_T) == "[TOOL]</think><call><|start|>"


@seeded
@given(data=st.data())
def test_a_permuted_vocabulary_aligns_every_token_as_it_was_sampled(data):
    student = tokenizer("chatml")
    ids = data.draw(st.lists(st.integers(0, len(student) - 1), min_size=1, max_size=20))
    translator, new_ids = relabeling()
    alignment = translator.align(response(ids))
    assert alignment.token_ids_T.tolist() == [new_ids[token_id] for token_id in ids]
    assert alignment.aligned_R.all()


@cache
def relabeling():
    shuffled, new_ids = permuted(tokenizer("chatml"))
    return Aligner(TokenBytes(tokenizer("chatml")), TokenBytes(shuffled)), new_ids


def test_tokens_beyond_the_teachers_context_and_padding_ids_are_unaligned():
    student = tokenizer("chatml")
    translator = Aligner(TokenBytes(student, len(student) + 8), TokenBytes(tokenizer("headers")))
    ids = [student.convert_tokens_to_ids(digit) for digit in "9876"]
    alignment = translator.align(response([ids[0], len(student) + 3, *ids[1:]]), limit=3)
    assert alignment.positions_R.tolist() == [0, UNALIGNED, 1, 2, UNALIGNED]
    assert not translator.align(response(ids), limit=0).aligned_R.any()
    empty = translator.align(response([len(student)]))
    span = empty.span(TokenSpan(token_ids_N=np.asarray([5, 6, 7], np.int32), num_scored=1))
    assert (span.num_scored, empty.aligned_R.tolist()) == (1, [False])


def test_top_k_ids_are_translated_by_their_bytes():
    student, teacher = tokenizer("chatml"), tokenizer("headers")
    only_theirs = min(teacher.get_vocab().keys() - student.get_vocab().keys() - set(LOOKALIKES))
    translator = aligner("chatml", "headers")
    rollout = response(encode("chatml", "9"))
    alignment = translator.align(rollout)
    top_ids = np.asarray([teacher.convert_tokens_to_ids(["x", "<eot>", only_theirs])], np.int32)
    asked = np.asarray([student.convert_tokens_to_ids(["y", "<call>"])], np.int32)
    assert translator.teacher_ids(alignment, asked)[0, 0] == teacher.convert_tokens_to_ids("y")
    scores = TokenScores(
        logprobs_R=float32([-3]),
        top_k=TopK(ids_RK=top_ids, logprobs_RK=float32([[-1, -2, -3]])),
        at_ids_RK=float32([[-5, -6]]),
    )
    mapped = translator.student_scores(alignment, scores, rollout, asked)
    expected = [*student.convert_tokens_to_ids(["x", "<|end|>"]), ABSENT_ID]
    assert mapped.top_k.ids_RK.tolist() == [expected]
    assert mapped.top_k.logprobs_RK.tolist() == [[-1, -2, ABSENT_LOGPROB]]
    assert mapped.at_ids_RK.tolist() == [[-5, ABSENT_LOGPROB]]


def test_word_level_tokenizers_align_on_their_common_words():
    student, teacher = make_tokenizer(["a b c d"]), make_tokenizer(["a c d x"])
    translator = Aligner(TokenBytes(student), TokenBytes(teacher))
    alignment = translator.align(response(student.encode("a b c d <|end|>"), "stop"))
    assert teacher.decode(alignment.token_ids_T) == "a <unk> c d <|end|>"
    assert alignment.aligned_R.tolist() == [True, False, True, True, True]
