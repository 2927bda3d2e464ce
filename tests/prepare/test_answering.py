"""`megadistill data answer`, with a made-up engine and the real readers."""

import json
from types import SimpleNamespace

import pytest

from megadistill.commands.api.checks import check_run
from megadistill.config.data import FileSource
from megadistill.config.inference import EngineConfig
from megadistill.data.sources import source_records
from megadistill.data.split import record_key
from megadistill.data.tokens.targets import record_target
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.inference import offline_model
from megadistill.inference.requests import BatchResponse, SamplingParams
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare import answering
from megadistill.trainer.pools import read_pools
from tests.helpers.thinking_models import (
    QUESTION,
    exchange,
    thinking_tokenizer,
    write_thinking_model,
)
from tests.helpers.tiny import make_config, write_model
from tests.inference.scripted import ScriptedEngine, use_engines

ROWS = [
    {"id": "kept", "prompt": "a", "answer": "old", "split_key": "group"},
    {"id": "truncated", "prompt": "b"},
    {"id": "empty", "prompt": "c"},
    {"id": "long", "prompt": "a " * 300},
    {
        "id": "chat",
        "messages": [{"role": "system", "content": "a"}, {"role": "user", "content": "b"}],
    },
]


@pytest.fixture
def answer(tmp_path, monkeypatch):
    model = write_model(tmp_path / "model")
    tokenizer = load_tokenizer(model)
    texts = {0: "b c", 1: "a", 2: "", 4: "c"}

    def generate(requests, sampling):
        for request in reversed(list(requests)):
            ids = [*tokenizer.encode(texts[request.key]), tokenizer.eos_token_id]
            reason = "length" if request.key == 1 else "stop"
            yield BatchResponse(key=request.key, token_ids=ids, finish_reason=reason)

    engine = SimpleNamespace(generate=generate, close=lambda: None)
    use_engines(monkeypatch, lambda settings: engine)
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text("".join(json.dumps(row) + "\n" for row in ROWS))

    def answer(output, max_tokens=8):
        sampling = SamplingParams(max_tokens=max_tokens)
        options = {"limits": EngineConfig(), "gpu": False, "thinking": False}
        return answering.write_answers(str(model), str(prompts), output, sampling, **options)

    return answer


def read(file):
    return list(source_records(FileSource(path=str(file))))


def test_complete_answers_read_back_with_their_prompts_and_split(answer, tmp_path):
    summary = answer(tmp_path / "new" / "answers.jsonl")
    written = [record for record in read(tmp_path / "new" / "answers.jsonl") if not record.masked]
    first, *_, last = read(tmp_path / "prompts.jsonl")
    assert [record.answer for record in written] == ["b c", "c"]
    for record, original in zip(written, (first, last), strict=True):
        assert (record.id, record.messages) == (original.id, original.messages)
        assert record_key(record) == record_key(original)
        assert record.template_kwargs == {"enable_thinking": False}
    assert "3 of 5" in summary
    assert "1 of them reached --max-tokens" in summary
    for reason in (answering.EMPTY, answering.TOO_LONG):
        assert f"1 because {reason}" in summary


@pytest.mark.parametrize(
    ("losses", "answers"),
    [
        (["forward_kl"], ["b c", "a", "c"]),
        (["cross_entropy"], ["b c", "c"]),
        (["forward_kl", "cross_entropy"], ["b c", "c"]),
    ],
)
def test_only_a_divergence_trains_on_a_truncated_answer(answer, tmp_path, caplog, losses, answers):
    answer(tmp_path / "answers.jsonl")
    model = {"path": str(tmp_path / "model")}
    branches = {
        kind: {"pool": "stored", "fixed": {"loss": {"kind": kind}}}
        | ({"teacher": "base"} if kind == "forward_kl" else {})
        for kind in losses
    }
    source = {"kind": "file", "path": str(tmp_path / "answers.jsonl")}
    tree = {
        "name": "stored",
        "runs_dir": str(tmp_path),
        "steps": 1,
        "student": model,
        "teachers": {"base": model},
        "algorithm": {"kind": "mopd", "branches": branches},
        "data": {"heldout_fraction": 0, "pools": {"stored": {"sources": [source]}}},
    }
    tree["data"]["max_dropped_fraction"] = 0.4
    check_run(make_config(tree))
    assert ("unfinished answer" in caplog.text) == ("a" not in answers)
    pools = read_pools(make_config(tree), load_tokenizer(tmp_path / "model"))
    assert [prompt.answer for prompt in pools["stored"].train] == answers


def test_an_existing_file_is_not_overwritten(answer, tmp_path):
    with pytest.raises(ValueError, match=r"--output: .*prompts\.jsonl already exists"):
        answer(tmp_path / "prompts.jsonl")
    assert len(read(tmp_path / "prompts.jsonl")) == len(ROWS)


def test_a_link_to_a_missing_file_is_not_replaced(answer, tmp_path):
    (tmp_path / "answers.jsonl").symlink_to("unmounted/answers.jsonl")
    with pytest.raises(ValueError, match=r"answers\.jsonl already exists"):
        answer(tmp_path / "answers.jsonl")
    assert (tmp_path / "answers.jsonl").is_symlink()


def test_a_file_that_appears_during_sampling_is_kept(answer, tmp_path):
    output = tmp_path / "answers.jsonl"
    offline_model.start_batch_engine(None).close = lambda: output.write_text("mine")
    answer(output)
    assert len(read(output)) == 3
    assert (tmp_path / "answers.jsonl.kept-1").read_text() == "mine"


def test_no_file_is_written_if_no_prompt_fits(answer, tmp_path):
    with pytest.raises(ValueError, match=r"5 because .*--max-tokens"):
        answer(tmp_path / "answers.jsonl", max_tokens=256)
    assert not (tmp_path / "answers.jsonl").exists()


@pytest.mark.parametrize("name", ["deepseek_r1", "gemma4", "gpt_oss", "magistral"])
def test_a_stored_thought_renders_as_the_model_wrote_it(name, tmp_path, monkeypatch):
    model = write_thinking_model(tmp_path / "model", name)
    tokenizer = thinking_tokenizer(name)
    prompt, response = exchange(name, "dawn? " * 300 + "No.", "Noon.")
    engine = ScriptedEngine(tokenizer, lambda _: response)
    use_engines(monkeypatch, lambda settings: engine)
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text(json.dumps({"messages": QUESTION}) + "\n")

    def answer(max_tokens):
        sampling = SamplingParams(max_tokens=max_tokens)
        options = {"limits": EngineConfig(), "gpu": False}
        answering.write_answers(str(model), str(prompts), tmp_path / "a.jsonl", sampling, **options)

    with pytest.raises(ValueError, match=r"--max-tokens: 1 of 1 .* more than 50"):
        answer(50)
    answer(answering.MAX_TOKENS)
    (record,) = read(tmp_path / "a.jsonl")
    rendered = record_target(record, tokenizer, chat_options(record))
    whole = tokenizer.decode([*rendered.token_ids, *rendered.target.token_ids])
    # A thought that the prompt opened is stored without the line break after its marker.
    assert whole.replace("<think>\n", "<think>") == (prompt + response).replace(
        "<think>\n", "<think>"
    )
