"""The bug report keeps what a maintainer needs, and nothing about the user."""

import json
import traceback
from dataclasses import asdict

import pytest

from megadistill.commands.verify import results
from megadistill.commands.verify.doctor import judge_node
from megadistill.commands.verify.findings import at_most
from megadistill.commands.verify.stages import StageResult, chosen_stages
from megadistill.commands.verify.tracebacks import read_tracebacks
from megadistill.config.cluster import ClusterConfig
from megadistill.launch.findings import judge
from megadistill.launch.node_checks import NodeReport

PRIVATE = ("alice", "/home", "gpu17", "10.1.2.3", "hf_abcdef", "chest pain")
MESSAGE = "CUDA out of memory on gpu17 (10.1.2.3) in /home/alice with hf_abcdef for chest pain"


def test_no_name_path_token_or_prompt_reaches_the_bug_report(tmp_path, monkeypatch):
    versions = {"torch": "2.11.0+cu130", "vllm": "0.30.0+alice"}
    monkeypatch.setattr(results, "versions_of", lambda _: versions.items())
    monkeypatch.setattr(results, "gpu_lines", lambda: ["NVIDIA L4, 23034 MiB, 0"])
    with pytest.raises(ValueError, match="alice") as raised:
        chosen_stages(MESSAGE)
    lines = "".join(traceback.format_exception(raised.value)).splitlines()
    lines.insert(1, '  File "/home/alice/megadistill/alice.py", line 1, in alice')
    for rank in range(2):
        log = "".join(f"[rank{rank}]: {line}\n" for line in lines)
        (tmp_path / f"trainer-{rank}.0.log").write_text(log)
    checked = NodeReport(
        host="gpu17.example.org",
        address="10.1.2.3 on ib0",
        compiler_problem=MESSAGE,
        unwritable_caches=["HF_HOME=/home/alice/.cache"],
        all_reduce=MESSAGE,
    )
    node = judge_node(asdict(checked), ClusterConfig(nodes=2, gpus_per_node=1), in_job=True)
    loop = (
        at_most("split: KL", 2.0, 1.0, MESSAGE),
        judge("the stage", False, f"exit code 1: {MESSAGE}", MESSAGE),
    )
    outcomes = [
        StageResult(stage="environment", seconds=1, findings=tuple(node)),
        StageResult(stage="loop", seconds=1, findings=loop, tracebacks=read_tracebacks(tmp_path)),
    ]
    results.write_results(tmp_path, "cuda", outcomes)

    text = (tmp_path / "bug-report.json").read_text()
    assert all(word in (tmp_path / "verify.json").read_text() for word in PRIVATE)
    assert [word for word in (*PRIVATE, str(tmp_path), __file__) if word in text] == []
    report = json.loads(text)
    assert (report["versions"]["torch"], report["versions"]["vllm"]) == ("2.11.0+cu130", "0.30.0")
    first, second = report["stages"]
    assert {"check": "node 0: caches", "verdict": "warn", "found": ""} in first["findings"]
    assert [one["found"] for one in second["findings"]] == ["2 (at most 1)", "exit code 1"]
    (summary,) = second["tracebacks"]
    line = traceback.extract_tb(raised.tb)[-1].lineno
    assert summary == {
        "process": "trainer",
        "error": "ValueError",
        "symptoms": ["out of memory"],
        "frames": [
            *["another package"] * 2,
            f"megadistill/commands/verify/stages.py:{line} in chosen_stages",
        ],
    }
