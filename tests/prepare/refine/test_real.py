"""A refinement with the real small instruct model, the real encoder and real shards."""

import json
from pathlib import Path

import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill.config import RefineConfig, load
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.refine.pipeline import Pipeline
from megadistill.prepare.refine.records import load_records
from megadistill.types import ChatOptions

pytestmark = [pytest.mark.vllm, pytest.mark.slow, pytest.mark.timeout(1200)]

CONFIG = Path(__file__).parents[3] / "configs" / "embedded" / "raft_refine.yaml"
OVERRIDES = (
    "name=real",
    "input.limit=6",
    "shards={_replace_: true, count: 1, block: 4}",
    "rewrite.max_tokens=160",
    "fusion=null",
    "diagnose={_replace_: true, sample: 4, base_max_tokens: 24, examples: 1}",
)


@pytest.mark.usefixtures("checker")
def test_real_models_refine_the_packaged_answers(tmp_path: Path, small_models: list[Path]) -> None:
    pipeline = Pipeline(load(RefineConfig, CONFIG, [*OVERRIDES, f"runs_dir={tmp_path}"]), False)
    pipeline.run()
    summary = json.loads((pipeline.config.root / "summary.json").read_text())
    rows = pq.read_table(pipeline.config.root / "provenance.parquet").to_pylist()
    assert len(rows) == summary["records"] == 6
    assert all(row["written"] for row in rows)
    measured = [row for row in rows if row["similarity"] is not None]
    assert measured, [row["reason"] for row in rows]
    assert all((row["reason"] == "below_tau") == (row["similarity"] < 0.8) for row in measured)
    assert all((row["decision"] == "rewrite") == (row["reason"] is None) for row in measured)
    assert all((row["entailment"] is None) == (row["similarity"] < 0.8) for row in measured)
    assert all(row["entailment"] >= 0.5 for row in rows if row["decision"] == "rewrite")
    values = json.loads((pipeline.config.root / "report" / "refinement.json").read_text())
    assert values["records"] == 4
    check_nll(pipeline, small_models[0])


def check_nll(pipeline: Pipeline, model: Path) -> None:
    """What vLLM says of the raw answers against transformers."""
    (file,) = pipeline.config.root.glob("stages/diagnose/shards/*/output/model.parquet")
    rows = {row["id"]: row for row in pq.read_table(file).to_pylist()}
    (source,) = (pipeline.config.root / "input").iterdir()
    tokenizer = load_tokenizer(model)
    oracle = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    records = load_records(source / "records.parquet")
    for record in [record for record in records if record.id in rows][:2]:
        prompt = generation_ids(record.messages, tokenizer, ChatOptions())
        whole = tokenizer.apply_chat_template(list(record.conversation), return_dict=False)
        answer = whole[len(prompt) : -1]  # A line break follows the end of the turn.
        assert answer[-1] == tokenizer.eos_token_id
        with torch.no_grad():
            logits = oracle(torch.tensor([[*prompt, *answer]])).logits[0, len(prompt) - 1 : -1]
        chosen = logits.log_softmax(-1).gather(1, torch.tensor(answer)[:, None])
        assert rows[record.id]["raw_nll"] == pytest.approx(-float(chosen.mean()), abs=0.03)
        assert rows[record.id]["raw_tokens"] == len(answer) - 1  # The length is of the text alone.
