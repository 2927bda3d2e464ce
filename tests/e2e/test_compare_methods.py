"""The comparison of methods on tiny models: begun under a real Slurm, and finished without it."""

import json
import sys
from itertools import product

import pytest
import yaml

from megadistill.commands.verify.small_run import WORDS, make_model, save_model
from tests.e2e.local_slurm import shared_cluster, used_here, wait_until
from tools.compare_methods.results import Result

pytestmark = [pytest.mark.slurm, pytest.mark.vllm, pytest.mark.megatron, pytest.mark.extended]


def write_settings(folder):
    model = str(folder / "model")
    save_model(make_model(num_hidden_layers=1), folder / "model")
    rows = ({"prompt": f"{a} {b}", "answer": b} for a, b in product(WORDS[10:70], WORDS[:4]))
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    requests = {"oos_val": [["is it cold", "oos"]], "oos_test": [["who won", "oos"]]}
    (folder / "clinc.json").write_text(json.dumps(requests))
    source = {"path": str(folder / "rows.jsonl"), "prompt": "prompt", "answer": "answer"}
    domain = {"specialist": model, "needs": [], "train": source, "test": source, "answer_tokens": 2}
    settings = {
        "runs_dir": str(folder),
        "results_dir": str(folder / "saved"),
        "base": {"path": model, "max_model_len": 512, "engine": {"kv_cache_gib": 1}},
        "domains": {"labels": domain, "facts": domain},
        "args": ["minutes=99", "data.max_prompt_tokens=256"],
        "settings": {
            "labels": {
                "sft": {"rates": [1e-9, 1e-2], "args": ["steps=40", "algorithm.max_tokens=256"]},
                "specialize": {"rates": [1e-2], "args": ["minutes=1", "steps=4"]},
            }
        },
        "contexts": 2,
        "replay_tokens": 4,
        "scoring": {"out_of_scope": str(folder / "clinc.json"), "items": 2, "probe_tokens": 2},
        "headline": [],
        "cluster": {"partition": "main", "time_minutes": 20, "exclusive": False},
    }
    (folder / "tiny.yaml").write_text(yaml.safe_dump(settings))
    return str(folder / "tiny.yaml")


@pytest.mark.timeout(3600)
def test_a_run_a_pipeline_and_the_router_reach_the_table(tmp_path):
    command = (sys.executable, "-m", "tools.compare_methods", write_settings(tmp_path))
    file = tmp_path / "saved" / "sft-labels-s0.json"
    with shared_cluster(OMP_NUM_THREADS="1") as cluster, used_here(cluster):
        cluster.call(*command, "--only", "sft-labels-*")
        wait_until(lambda: not cluster.call("squeue", "--noheader"), patience_s=1800, every_s=2)
        saved_at = file.stat().st_mtime_ns
        table = cluster.call(*command, "--local", "--only=s*-labels-*", "--only=router-labels-*")
    assert file.stat().st_mtime_ns == saved_at
    result = Result.read(file)
    assert (result.rate, result.steps) == (1e-2, 40)
    assert result.means["domain"] > result.tuning[1e-9]["domain"]
    assert all(f"| {name} |" in table for name in ("base", "router", "specialize", "sft"))
    assert len(list((tmp_path / "methods").rglob("*.safetensors"))) == 2
