"""In `specialize`, RAFT's teacher sees each row's passage, and the student does not."""

import json
from types import SimpleNamespace

import pytest

from megadistill.config.algorithm import RaftConfig
from megadistill.config.data import DataConfig, FileSource
from megadistill.data.pools import make_pools
from megadistill.data.sources import source_records
from megadistill.data.tokens.teacher_prompt import in_context
from megadistill.prepare.refine.assembly import refined_row
from megadistill.recipes.pipeline.plain_runs import passages
from tests.data.test_targets import assistant, user
from tests.helpers.chat_templates import chat_tokenizer

PASSAGES = {"ebb": "the tide table", "flood": "salt " * 500, "slack": None}


def write(file, rows):
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return {"kind": "file", "path": str(file)}


@pytest.mark.parametrize("is_refined", [False, True])
def test_the_teacher_sees_the_passages_that_fit(is_refined, tmp_path, monkeypatch, caplog):
    tokenizer = chat_tokenizer("qwen3")
    monkeypatch.setattr(passages, "load_tokenizer", lambda _: tokenizer)
    train = SimpleNamespace(path=tmp_path / "train.jsonl")
    rows = (
        {"id": "1", "messages": [user(question), assistant("noon")], "privileged_context": text}
        for question, text in PASSAGES.items()
    )
    source = write(train.path, rows)
    answer = "midday" if is_refined else "noon"
    if is_refined:
        decided = {"decision": "rewrite", "refined": answer}
        records = source_records(FileSource(**source))
        rows = (refined_row(record, {"rewrite": answer}, decided) for record in records)
        source = write(tmp_path / "new.jsonl", rows) | {"prompt": "messages", "answer": "answer"}
    raft = {"kind": "raft", "pool": "domain", "teacher": "original", "max_tokens": 256}
    data = {"max_prompt_tokens": 64, "pools": {"domain": {"sources": [source]}}}
    context = SimpleNamespace(
        domain=SimpleNamespace(train=train), workspace=SimpleNamespace(data=tmp_path)
    )
    passages.show_passages({"algorithm": raft, "data": data, "student": {"path": "-"}}, context)

    algorithm = RaftConfig(**raft)
    config = DataConfig(**data, heldout_fraction=0)
    pools = make_pools(config, tokenizer, 0, ["domain"], teacher_columns=algorithm.teacher_columns)
    prompts = pools["domain"].train
    assert [prompt.messages for prompt in prompts] == [(user(text),) for text in PASSAGES]
    for prompt, passage in zip(prompts, ["the tide table", "", ""], strict=True):
        (turn,) = in_context(prompt, algorithm.teacher_context).messages
        assert turn["content"].startswith(f"{passage}\n{answer}\n")
    (warning,) = caplog.messages
    assert "1 row" in warning
