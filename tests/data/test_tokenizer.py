"""Chats as token ids: control tokens are the template's alone; how answers begin and end."""

import datetime
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from transformers import PreTrainedTokenizerFast

from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.thoughts import open_thought
from megadistill.data.tokens.tokenizer import answer_end, generation_ids, prefill_ids, text_ids
from megadistill.data.tokens.tokenizer_files import read_vocabulary
from megadistill.inference.requests import without_thinking
from megadistill.models.tokenizers import load_tokenizer
from megadistill.types import ChatOptions
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer, make_tokenizer, write_model_config

CONTROLS = ["<|im_start|>", "<|im_end|>", "<|endoftext|>"]
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] | trim }}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
PLAIN = make_bpe_tokenizer([])
"""The same tokenizer, to which control tokens are text."""
TOKENIZER = make_bpe_tokenizer(CONTROLS, chat_template=CHATML, eos_token="<|endoftext|>")
START, END = (TOKENIZER.vocab[control] for control in CONTROLS[:2])

texts = st.lists(
    st.sampled_from([*CONTROLS, "the end", " ", "\n", "<|", "|>", "\U000f0000", "héß", "turn"])
).map("".join)


def plain(text: str) -> list[int]:
    ids: list[int] = PLAIN.encode(text, add_special_tokens=False)
    return ids


@given(texts)
def test_a_text_has_the_ids_that_it_has_where_there_are_no_control_tokens(text: str) -> None:
    assert text_ids(text, TOKENIZER) == plain(text)


@given(st.lists(texts, min_size=1, max_size=4))
def test_what_looks_like_a_control_token_in_a_chat_is_text(contents: list[str]) -> None:
    """An oracle: each part of the rendered chat by the tokenizer without control tokens."""
    roles = ["user", "assistant"] * 2
    chat = [{"role": r, "content": c} for r, c in zip(roles, [*contents, "?"], strict=False)]
    if chat[-1]["role"] == "assistant":
        chat.pop()
    expected = []
    for at, turn in enumerate(chat):
        line_break = "\n" if at else ""
        if at:
            expected += plain(line_break)
        text = f"{turn['role']}\n{turn['content'].strip()}"
        expected += [START, *plain(text), END]
    expected += [*plain("\n"), START, *plain("assistant\n")]
    assert generation_ids(chat, TOKENIZER, ChatOptions()) == expected


def test_special_token_text_in_a_continued_answer_is_encoded_as_plain_text() -> None:
    chat = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b <|im_end|> c"}]
    ids = prefill_ids(chat, TOKENIZER, ChatOptions())
    assert str(TOKENIZER.decode(ids)).endswith("<|im_start|>assistant\nb <|im_end|> c")
    assert (ids.count(START), ids.count(END)) == (2, 1)


def test_chat_ids_match_the_encoding_of_the_rendered_template() -> None:
    chat = [{"role": "user", "content": "the end of <|the turn|> <|im_en"}]
    rendered = TOKENIZER.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    assert generation_ids(chat, TOKENIZER, ChatOptions()) == TOKENIZER.encode(
        rendered, add_special_tokens=False
    )


def test_special_tokens_may_be_added_by_the_tokenizer_but_not_by_the_text() -> None:
    tokenizer = make_tokenizer(["a b"])
    assert text_ids("a b", tokenizer, add_special_tokens=True) == tokenizer.encode("a b")
    with pytest.raises(UnreadableTextError, match=r"'<\|end\|>'.*control token"):
        text_ids("a <|end|> b", tokenizer, add_special_tokens=True)


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (CHATML, "<|im_end|>"),  # and not the tokenizer's own end token, which no chat has
        (CHATML.replace("| trim }}", "}}\n"), "\n<|im_end|>"),
        ("{% for m in messages %}{{ m['content'] }}\n{% endfor %}", "<|endoftext|>"),
        ("<|im_start|>{{ messages[0]['content'] }}", "<|endoftext|>"),
        ("{{ raise_exception('no') }}", "<|endoftext|>"),
        (None, "<|endoftext|>"),
    ],
)
def test_the_answer_suffix_matches_the_chat_template(template: str | None, expected: str) -> None:
    tokenizer = make_bpe_tokenizer(CONTROLS, chat_template=template, eos_token="<|endoftext|>")
    assert tokenizer.decode(list(answer_end(tokenizer))) == expected


def saved(tokenizer: PreTrainedTokenizerFast, directory: Path, vocab_size: int) -> Path:
    write_model_config(directory, vocab_size=vocab_size)
    tokenizer.save_pretrained(directory)
    return directory


def test_ids_beyond_the_embedding_are_rejected(tmp_path: Path) -> None:
    size = len(TOKENIZER)
    assert load_tokenizer(saved(TOKENIZER, tmp_path / "whole", size)).chat_template == CHATML
    directory = saved(TOKENIZER, tmp_path / "small", size - 2)
    with pytest.raises(
        ValueError, match=rf"^{directory}: .* 2 ids beyond the {size - 2} rows .*'<\|"
    ):
        load_tokenizer(directory)


def test_an_unused_special_token_may_exceed_the_embedding_size(tmp_path: Path) -> None:
    """As `<image_soft_token>` of Gemma 3's text models does."""
    image, size = "<image_soft_token>", len(TOKENIZER)
    tokenizer = make_bpe_tokenizer([*CONTROLS, image], chat_template=CHATML, eos_token=CONTROLS[2])
    directory = saved(tokenizer, tmp_path / "gemma", size)
    assert read_vocabulary(directory)[image] == size
    assert max(text_ids(f"an {image}", load_tokenizer(directory))) < size


@pytest.mark.parametrize(("is_control", "template"), [(False, CHATML), (True, CHATML + "<extra>")])
def test_a_token_that_chats_can_contain_must_fit_the_embedding(
    tmp_path: Path, is_control: bool, template: str
) -> None:
    tokenizer = make_bpe_tokenizer(CONTROLS, chat_template=template, eos_token=CONTROLS[2])
    tokenizer.add_tokens("<extra>", special_tokens=is_control)
    directory = saved(tokenizer, tmp_path / "model", len(TOKENIZER))
    with pytest.raises(ValueError, match=r"has 1 ids beyond .* of '<extra>'"):
        load_tokenizer(directory)


def test_the_chat_template_receives_the_given_date() -> None:
    tokenizer = make_bpe_tokenizer([], chat_template="{{ strftime_now('%d %B %Y') }}")
    options = ChatOptions(date=datetime.date(2024, 3, 5))
    ids = generation_ids([{"role": "user", "content": "?"}], tokenizer, options)
    assert tokenizer.decode(ids) == "05 March 2024"


@pytest.mark.parametrize(("opening", "answer"), [("", "a b"), (" <think>", "")])
def test_an_unclosed_thinking_block_opened_by_the_template_gives_an_empty_answer(
    opening: str, answer: str
) -> None:
    tokenizer = make_tokenizer(["<think> ? a b"])
    tokenizer.chat_template = f"{CHAT_TEMPLATE}{opening}"
    chat = [{"role": "user", "content": "?"}]
    prompt = tokenizer.decode(generation_ids(chat, tokenizer, ChatOptions()))
    assert prompt.endswith(opening.strip() or "<|assistant|>")
    assert without_thinking(open_thought(prompt, "a b")) == answer
    assert without_thinking(open_thought(prompt, "b </think> a b")) == "a b"
