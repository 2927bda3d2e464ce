"""Rollouts continue a row's prefill. The oracle is transformers' own rendering."""

import numpy as np
import pytest

from megadistill.config.data import DataConfig
from megadistill.config.teacher_context import LastTurnContext
from megadistill.data.pools import make_pools
from megadistill.data.tokens.targets import answered_ids
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.inference.rollout.pool.notes import note_of, prompt_of
from tests.data.test_layouts import ASK, HELLO, HI, turn, write
from tests.data.test_other_trainers import verl
from tests.helpers.chat_templates import chat_tokenizer


def prompt_with(tmp_path, tokenizer, prefill, history=(), enable_thinking=None, **options):
    row = verl([*history, ASK, turn("assistant", prefill)], "4")
    pools = {"own": {"sources": [{"kind": "file", "path": write(tmp_path / "rows.jsonl", row)}]}}
    settings = {"pools": pools, "heldout_fraction": 0, "enable_thinking": enable_thinking}
    pool = make_pools(DataConfig.model_validate(settings), tokenizer, 0, ["own"], **options)["own"]
    (prompt,) = pool.train
    return prompt


def continued(tokenizer, *turns):
    encoded = tokenizer.apply_chat_template(list(turns), continue_final_message=True)
    return tuple(encoded["input_ids"])


@pytest.mark.parametrize("family", ["llama3", "gemma", "mistral", "phi"])
def test_the_student_and_its_teachers_read_the_prefill(tmp_path, family):
    tokenizer = chat_tokenizer(family)
    begun = turn("assistant", "the tide is")
    prompt = prompt_with(tmp_path, tokenizer, begun["content"], [HI, HELLO], max_answered=999)
    assert prompt.token_ids == continued(tokenizer, HI, HELLO, ASK, begun)
    assert prompt.answer == "4"
    prompt = prompt_of(note_of(prompt), np.array(prompt.token_ids))
    other = chat_tokenizer("gemma", "sentencepiece")
    views = TeacherViews({"own": other}, tokenizer)
    assert views.prompt("own", prompt).token_ids == continued(other, HI, HELLO, ASK, begun)
    shown = views.prompt("shared", prompt, LastTurnContext())
    assert shown.token_ids == continued(tokenizer, ASK, begun)


@pytest.mark.parametrize(
    ("family", "thinks"), [("qwen3", None), ("qwen3", False), ("qwen3_forced", None)]
)
def test_a_prefills_thought_is_the_only_one(tmp_path, family, thinks):
    tokenizer = chat_tokenizer(family)
    prompt = prompt_with(tmp_path, tokenizer, "<think>\nWell,", enable_thinking=thinks)
    assert tokenizer.decode(prompt.token_ids).endswith("<|im_start|>assistant\n<think>\nWell,")


def test_a_prefill_cannot_end_its_turn(tmp_path):
    tokenizer = chat_tokenizer("qwen3")
    prompt = prompt_with(tmp_path, tokenizer, "So<|im_end|>")
    assert prompt.token_ids.count(tokenizer.eos_token_id) == 1


TRAINED = {"max_answered": 999, "answered": ["own"]}


@pytest.mark.parametrize("options", [{}, TRAINED, TRAINED | {"supervised": ["own"]}])
@pytest.mark.parametrize("family", ["llama3", "gemma", "mistral"])
def test_an_answer_is_trained_after_its_prefill(tmp_path, family, options):
    tokenizer = chat_tokenizer(family)
    prompt, answer = answered_ids(prompt_with(tmp_path, tokenizer, "So:", **options), tokenizer)
    assert prompt.token_ids == continued(tokenizer, ASK, turn("assistant", "So:"))
    whole = tokenizer.apply_chat_template([ASK, turn("assistant", "So:4")], tokenize=False)
    assert tokenizer.decode([*prompt.token_ids, *answer]) == whole.rstrip()


THOUGHT = "<think>\nWell, yes.\n</think>\n\n4"


@pytest.mark.parametrize(
    ("family", "prefill", "fields", "given", "trained"),
    [
        ("llama3", "So", {"answer": "So, 4"}, "So", ", 4"),
        ("llama3", "1", {"answer": "12"}, "1", "12"),
        ("qwen3", "<think>", {"answer": "4"}, "<think>\n</think>\n\n", "4"),
        ("qwen3", "<think>\nWell,", {"answer": THOUGHT}, "<think>\nWell,", THOUGHT[13:]),
        (
            "qwen3",
            "<think>\n",
            {"answer": "4", "reasoning": "Well, yes."},
            "<think>\n",
            THOUGHT[8:],
        ),
        ("qwen3_forced", "Well,", {"answer": "4"}, "<think>\nWell,\n</think>\n\n", "4"),
    ],
)
def test_a_prefill_appears_once_and_its_thought_is_closed(
    tmp_path, family, prefill, fields, given, trained
):
    tokenizer = chat_tokenizer(family)
    file = write(tmp_path / "rows.jsonl", {"prompt": "Tide?", "prefill": prefill, **fields})
    pools = {"own": {"sources": [{"kind": "file", "path": file}]}}
    config = DataConfig.model_validate({"pools": pools, "heldout_fraction": 0})
    (prompt,) = make_pools(config, tokenizer, 0, pools, supervised=pools, **TRAINED)["own"].train
    assert tokenizer.decode(prompt.token_ids).endswith(f"\n{given}")
    assert tokenizer.decode(prompt.target.token_ids[:-1]) == trained
