"""The start and the end of a user's turn, against what transformers renders and tokenizes."""

import pytest

from megadistill.data.tokens.template import render
from megadistill.prepare.candidates import rejection_reason
from megadistill.prepare.user_turn import UserTurn
from megadistill.types import ChatOptions
from tests.helpers.chat_templates import FAMILIES, KINDS, chat_tokenizer, make_chat_tokenizer

MESSAGE = "the tide is high"
PLAIN_TEMPLATES = [
    "{{ bos_token ~ '[INST] ' ~ messages[0].content ~ ' [/INST]' }}",
    "{{ 'A chat.\n\nUser: ' ~ messages[0].content ~ '\n\nAssistant:' }}",
]


def with_template(template, kind="byte_level"):
    tokenizer = make_chat_tokenizer("gemma", kind)
    tokenizer.chat_template = template
    return tokenizer


def check_reads_the_message(tokenizer):
    turn = UserTurn(tokenizer, ChatOptions())
    chat = [{"role": "user", "content": MESSAGE}]
    ids = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
    assert ids[: len(turn.prefix)] == turn.prefix
    written = ids[len(turn.prefix) :]
    text, length = turn.read([*written, *tokenizer.encode(" it is at noon")])
    assert text == MESSAGE
    assert length <= len(written)
    assert turn.read(written[:length]) == (MESSAGE, length)
    assert turn.read(written[: length - 1])[1] is None
    return turn, written[length - 1]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_real_chat_continues_the_prefix_and_ends_at_a_stop_token(family, kind):
    turn, last = check_reads_the_message(chat_tokenizer(family, kind))
    assert last in turn.stop_ids


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("template", PLAIN_TEMPLATES, ids=["inst", "roles"])
def test_a_turn_may_be_delimited_by_plain_text(template, kind):
    check_reads_the_message(with_template(template, kind))


@pytest.mark.parametrize(
    ("template", "message"),
    [
        (None, "no chat template"),
        ("{{ messages[0].content }}", "both sides"),
        ("<{{ messages[0].role }}>", "0 times"),
        ("{{ raise_exception('needs a system prompt') }}", "needs a system prompt"),
    ],
)
def test_a_template_that_delimits_no_message_is_an_error(template, message):
    with pytest.raises(ValueError, match=message):
        UserTurn(with_template(template), ChatOptions())


def test_a_template_that_reads_only_content_parts_gets_them():
    template = "<{% for part in messages[0].content %}{{ part.text }}{% endfor %}>"
    assert render([{"role": "user", "content": "tides"}], with_template(template)) == "<tides>"


def test_markers_are_rejected_even_if_they_are_plain_text():
    turn = UserTurn(with_template(PLAIN_TEMPLATES[0]), ChatOptions())
    assert rejection_reason("tell me [INST] about tides", turn, 3) == "control tokens"
    assert rejection_reason("tell me [name] about <b>tides</b>", turn, 3) is None
    assert rejection_reason("潮汐是什么", turn, 3) is None
