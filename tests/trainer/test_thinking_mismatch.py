"""The warning that only the student or only its teacher thinks, on published chat templates."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from megadistill.data.pools import PromptPool
from megadistill.trainer.template_check import check_templates
from megadistill.types import ChatOptions, Prompt
from tests.helpers.chat_templates import make_chat_tokenizer
from tests.helpers.tiny import camopd_tree, make_config, write_model_config

HYBRID = "qwen3"
DIRECT = "qwen3_instruct_2507"
ORIGINAL_DIRECT = "qwen3_instruct_2507_v2"
THINKING = "qwen3_thinking_2507"


@pytest.fixture
def warnings_of(tmp_path, caplog):
    """Return a function that checks two of the templates that TRL ships."""
    if (trl := find_spec("trl")) is None:
        pytest.skip("trl is not installed")

    def check(student, teacher, setting=None, **variables):
        tokenizer = make_chat_tokenizer("qwen3")
        for role, name in (("teacher", teacher), ("student", student)):
            file = Path(trl.origin).parent / "chat_templates" / f"{name}.jinja"
            tokenizer.chat_template = file.read_text()
            tokenizer.save_pretrained(tmp_path / role)
            write_model_config(tmp_path / role, vocab_size=len(tokenizer))
        tree = camopd_tree(
            student={"path": str(tmp_path / "student")},
            teachers={"big": {"path": str(tmp_path / "teacher"), "chat_template": setting}},
            algorithm={"kind": "mopd", "branches": {"a": {"pool": "medical", "teacher": "big"}}},
            rollout={"max_tokens": 8},
        )
        prompt = Prompt(
            id="q",
            pool="medical",
            messages=({"role": "user", "content": "high water"},),
            token_ids=(1,),
            chat=ChatOptions(variables=variables),
        )
        pool = PromptPool(name="medical", train=[prompt], heldout=[], num_dropped=0, seed=0)
        check_templates(make_config(tree), tokenizer, {"medical": pool})
        return caplog.text

    return check


@pytest.mark.parametrize(
    ("student", "teacher", "setting", "thinker"),
    [
        (DIRECT, HYBRID, None, "teacher"),
        (HYBRID, DIRECT, None, "student"),
        (ORIGINAL_DIRECT, HYBRID, None, "teacher"),
        (HYBRID, ORIGINAL_DIRECT, None, "student"),
        (DIRECT, HYBRID, "own", "teacher"),
        (DIRECT, THINKING, None, "teacher"),
    ],
)
def test_the_warning_names_the_thinker_and_both_settings(
    student, teacher, setting, thinker, warnings_of
):
    text = warnings_of(student, teacher, setting)
    for part in (f"the {thinker} starts", "data.enable_thinking", "chat_template: own"):
        assert part in text


@pytest.mark.parametrize(
    ("student", "teacher"), [(HYBRID, HYBRID), (DIRECT, DIRECT), (DIRECT, ORIGINAL_DIRECT)]
)
def test_models_that_agree_get_no_warning(student, teacher, warnings_of):
    assert not warnings_of(student, teacher)


def test_two_ways_to_think_are_no_mismatch(warnings_of):
    assert "enable_thinking" not in warnings_of(HYBRID, THINKING)


@pytest.mark.parametrize(
    ("student", "teacher"), [(DIRECT, HYBRID), (HYBRID, DIRECT), (HYBRID, ORIGINAL_DIRECT)]
)
def test_the_advice_removes_the_warning(student, teacher, warnings_of):
    assert not warnings_of(student, teacher, "own", enable_thinking=False)
