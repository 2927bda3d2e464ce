"""Real steps of a student with added tokens and its base model as a teacher, against transformers."""

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig, GPT2Config

from megadistill.config import RunConfig, parse
from megadistill.inference.backend.model_files import student_stop_ids
from megadistill.inference.rollout.teachers.engine import teacher_arguments
from megadistill.models.architectures.families import read_spec
from megadistill.models.embedding_rows import (
    num_shared_ids,
    sampling_teacher,
    scoring_teacher,
)
from megadistill.models.resolve import teacher_directory
from megadistill.trainer.preflight import model_problems
from megadistill.trainer.startup import common_tokenizer
from tests.helpers.specialists import (
    add_labels,
    add_pad,
    edit_json,
    remove_tokenizer,
    rename_token,
    store_tied,
    use_chatml,
    weights_of,
    write_base,
    write_specialist,
)
from tests.trainer import teacher_world
from tests.trainer.teacher_world import distributions, logprobs, run_tree, train_here

pytestmark = pytest.mark.megatron
ANSWER = "the <yes> turn"
LOSSES = {
    "sampled": {},
    "top_k": {"loss": {"kind": "top_k", "size": 8, "tail": True}},
    "jsd": {"loss": {"kind": "jsd", "beta": 0.5}},
}


def with_labels_and_chatml(model, tokenizer):
    tokenizer.add_tokens(["<yes>"])
    use_chatml(model, tokenizer)


@pytest.mark.parametrize("loss", LOSSES)
def test_the_base_scores_tokens_that_it_lacks_as_its_resized_form_does(
    tmp_path, monkeypatch, caplog, loss
):
    monkeypatch.setattr(teacher_world, "ANSWERS", [ANSWER])
    base = write_base(tmp_path / "base")
    student = write_specialist(base, tmp_path / "student", with_labels_and_chatml)
    store_tied(student, "trained apart")
    tree = run_tree(tmp_path, {"path": str(base), "chat_template": "own"}, **LOSSES[loss])
    (tmp_path / "prompts.jsonl").write_text("".join(f'{{"prompt": "ask {n}"}}\n' for n in range(3)))
    result = train_here(monkeypatch, student, tree | {"steps": 1, "checkpoint": {"export": True}})
    assert "lacks the student's '<yes>'" in caplog.text

    tokenizer = AutoTokenizer.from_pretrained(student)
    response = [*tokenizer.encode(ANSWER), tokenizer.eos_token_id]
    models = [AutoModelForCausalLM.from_pretrained(one) for one in (student, base)]
    models[1].resize_token_embeddings(len(tokenizer))
    divergences, gaps = [], []
    for number in range(3):
        chat = [{"role": "user", "content": f"ask {number}"}]
        texts = [
            AutoTokenizer.from_pretrained(one).apply_chat_template(
                chat, add_generation_prompt=True, return_dict=False
            )
            + response
            for one in (student, base)
        ]
        pairs = list(zip(models, texts, strict=True))
        ours, theirs = (logprobs(*pair)[-len(response) :] for pair in pairs)
        gaps.append(theirs - ours)
        both = torch.stack([distributions(*pair)[-len(response) :] for pair in pairs])
        divergences.append((both.exp() * (both - both.exp().mean(0).log())).sum(-1).mean())
    row = result.rows[1]
    assert row["main/gap"] == pytest.approx(np.mean(gaps), abs=1e-4)
    assert row["grad_norm"] > 0
    if loss == "jsd":
        assert row["loss"] == pytest.approx(np.mean(divergences), rel=1e-3)

    assert not read_spec(result.run.export).tied_embeddings
    assert weights_of(result.run.export).keys() == models[0].state_dict().keys()
    stops = GenerationConfig.from_pretrained(result.run.export).eos_token_id
    assert sorted(stops) == student_stop_ids(result.run.load_config())
    assert {*tokenizer.convert_ids_to_tokens(stops)} == {"<|im_end|>", "<|end|>"}


def config_with(tmp_path, student, **teacher):
    tree = run_tree(tmp_path, teacher) | {"student": {"path": str(student)}}
    return parse(RunConfig, tree)


@pytest.mark.vllm
def test_a_served_teacher_grows_for_added_tokens_but_not_for_a_pad_token(tmp_path):
    base = write_base(tmp_path / "base")
    for edit in (add_pad, add_labels):
        student = write_specialist(base, tmp_path / edit.__name__, edit)
        config = config_with(tmp_path, student, path=str(base), serve={})
        rows = read_spec(student if edit is add_labels else base).vocab_size
        assert read_spec(teacher_arguments(config, "big")["model"]).vocab_size == rows
        assert num_shared_ids(config) == rows


def test_the_students_engines_can_load_a_teacher_that_was_smaller_and_tied(tmp_path):
    base = write_base(tmp_path / "base")
    student = store_tied(write_specialist(base, tmp_path / "student", add_pad), "untied")
    config = config_with(tmp_path, student, path=str(base))
    sampled = sampling_teacher(config, config.teachers["big"])
    assert read_spec(sampled) == read_spec(student)
    expected = AutoModelForCausalLM.from_pretrained(base)
    expected.resize_token_embeddings(read_spec(student).vocab_size)
    torch.testing.assert_close(weights_of(sampled), expected.state_dict(), atol=1e-4, rtol=0)


def test_a_teacher_whose_end_token_the_student_cannot_write_is_rejected(tmp_path):
    base = write_base(tmp_path / "base")
    teacher = write_specialist(base, tmp_path / "teacher", use_chatml)
    config = config_with(tmp_path, base, path=str(teacher))
    assert any("'<|im_end|>'" in problem for problem in model_problems(config))
    # With the student's EOS token it is accepted, but vLLM rejects stop IDs that have no row.
    edit_json(teacher / "tokenizer_config.json", eos_token="<|endoftext|>")
    common_tokenizer(config)
    assert max(student_stop_ids(config)) < read_spec(base).vocab_size


def test_a_teacher_that_added_another_token_at_the_same_id_gets_a_warning(tmp_path, caplog):
    base = write_base(tmp_path / "base")
    student, teacher = (write_specialist(base, tmp_path / name, add_labels) for name in "ab")
    rename_token(teacher, "<yes>", "<spam>")
    common_tokenizer(config_with(tmp_path, student, path=str(teacher)))
    assert "'<yes>' as '<spam>'" in caplog.text


def test_a_served_teacher_whose_embedding_has_another_name_is_not_resized(tmp_path):
    base = write_base(tmp_path / "base")
    student = write_specialist(base, tmp_path / "student", add_labels)
    rows = read_spec(base).vocab_size
    settings = GPT2Config(vocab_size=rows, n_embd=8, n_layer=1, n_head=1)
    AutoModelForCausalLM.from_config(settings).save_pretrained(base)
    config = config_with(tmp_path, student, path=str(base), serve={})
    assert scoring_teacher(config, config.teachers["big"]) == base
    assert num_shared_ids(config) == rows


def test_an_endpoints_checkpoint_may_use_the_tokenizer_of_its_base(tmp_path):
    base = write_base(tmp_path / "base")
    teacher = remove_tokenizer(write_specialist(base, tmp_path / "teacher"))
    endpoint = {"base_url": "http://127.0.0.1:1/v1", "model": "big"}  # It is never contacted.
    config = config_with(tmp_path, base, path=f"{teacher}::{base}", endpoint=endpoint)
    assert (teacher_directory(config.teachers["big"]) / "tokenizer.json").is_file()
