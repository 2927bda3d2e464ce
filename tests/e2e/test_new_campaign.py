"""The campaign of `new raft --campaign` runs from a user's rows to one table, on a tiny model."""

import json

import pytest

from megadistill.commands.verify.small_run import WORDS, make_model, save_model
from tests.commands.test_cli import run_cli
from tests.inference.scripted import Endpoint, endpoint_tree
from tests.prepare.refine.test_pipeline import good_model

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow]


@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("small_models")
def test_one_file_and_one_command_end_in_a_table(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    model = make_model(num_hidden_layers=2, max_position_embeddings=1024)
    model.lm_head.weight.data[model.config.eos_token_id] *= 4  # Random rewrites must end.
    save_model(model, tmp_path / "base")
    rows = [{"question": " ".join(WORDS[n : n + 5]), "answer": WORDS[n + 30]} for n in range(24)]
    (tmp_path / "mine.jsonl").write_text("\n".join(map(json.dumps, rows)))
    words = "new raft --campaign --student ./base --domain-prompts mine.jsonl --fuser ./base"
    assert run_cli(*words.split()) == 0
    (tmp_path / "mine.yaml").write_text(capsys.readouterr().out)
    endpoint = Endpoint(good_model)
    overrides = [
        f"stages.refine.config.models.fuser={json.dumps(endpoint_tree(endpoint.url))}",
        "stages.refine.config.filter.tau=-1",
        "stages.refine.config.rewrite.check_final_answer=false",
        "stages.refine.config.max_missing_fraction=1",
        "stages.raft.config.algorithm.top_k=32",
        "stages.evaluate.config.benchmarks.ifeval.limit=2",
    ]
    try:
        assert run_cli("campaign", "submit", "mine.yaml", "--local", *overrides) == 0
    finally:
        endpoint.stop()
    printed = capsys.readouterr().out
    root = tmp_path / "runs" / "raft_mine"
    refined = [json.loads(line) for line in (root / "refine" / "refined.jsonl").open()]
    assert any(row["answer"] == f"truly {row['original']}" for row in refined)
    table = (root / "evaluate" / "report" / "table.md").read_text().rstrip()
    assert printed.rstrip().endswith(table)
    assert "24 answers" in printed
    for system in ("base", "sft", "raft"):
        summary = json.loads((root / "evaluate/results" / system / "summary.json").read_text())
        assert summary.keys() == {"domain", "ifeval", "nll_domain", "kl_general"}
    assert run_cli("report", str(root)) == 0
    assert table in capsys.readouterr().out
