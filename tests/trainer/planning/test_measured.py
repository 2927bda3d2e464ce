"""`plan --rates` uses what `verify` measured on real GPUs, and nothing else."""

import json
from dataclasses import asdict, replace

import pytest

from megadistill.commands.verify import results
from megadistill.commands.verify.doctor import judge_node
from megadistill.commands.verify.findings import figure
from megadistill.commands.verify.stages import StageResult
from megadistill.config.cluster import ClusterConfig
from megadistill.launch.node_checks import NodeReport
from megadistill.trainer.planning import plan
from megadistill.trainer.planning.estimate import engine_model, publish_s
from megadistill.trainer.planning.hardware import GPUS
from megadistill.trainer.planning.measured import measured_gpu
from tests.commands.test_cli import run_cli
from tests.emulator.devices import NAME as EMULATED
from tests.helpers.tiny import write_model_config
from tools.bench.scale.idle_jobs import CAMOPD_CONFIGS, QWEN3_8B, medical_job

A100 = "NVIDIA A100-SXM4-80GB"
FIGURES = {
    "training speed": 150,
    "colocated: decoding speed": 1500,
    "colocated: weight sync via files": 0.5,
    "all-reduce of the node's GPUs": 220,
}
"""Made-up measurements."""


@pytest.fixture
def write_report(tmp_path, monkeypatch):
    def write(device="cuda", gpus=(A100, A100), quick=False, backend="nccl", **edits):
        monkeypatch.setattr(results, "gpu_lines", lambda: [f"{gpu}, 81920 MiB, 0" for gpu in gpus])
        checked = NodeReport(host="a", all_reduce=json.dumps({"backend": backend, "gb_per_s": 12}))
        findings = (
            *judge_node(asdict(checked), ClusterConfig(nodes=2), in_job=True),
            *(figure(*item) for item in FIGURES.items()),
        )
        outcome = StageResult(stage="engines", seconds=1, findings=findings)
        results.write_results(tmp_path, device, [outcome], quick=quick)
        file = tmp_path / "verify.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | edits))
        return file

    return write


@pytest.mark.parametrize("name", ["verify.json", "bug-report.json", "."])
def test_measured_rates_are_used_without_an_assumed_efficiency(write_report, name):
    gpu = measured_gpu(write_report().parent / name, ClusterConfig(gpu_type="a100"))
    assert (gpu.name, gpu.memory, gpu.node_link, gpu.network) == ("a100", 80 << 30, 220e9, 12e9)
    job = replace(medical_job("medical_colocated", "rollout.tp=1"), hardware=gpu)
    # Qwen3-8B has 8.19B parameters, 6.95B of them in its layers, and caches 144 KiB per token.
    assert engine_model(job).cached_token_s == pytest.approx(144 * 1024 / 1500e9)
    assert engine_model(job).prompt_token_s == pytest.approx(2 * 6.95e9 / 150e12, rel=1e-3)
    assert publish_s(job) == pytest.approx(2 * 8.19e9 / 0.5e9, rel=1e-3)


def test_rates_of_tiny_models_and_of_gloo_are_not_used(write_report):
    gpu = measured_gpu(write_report(quick=True, backend="gloo"), ClusterConfig())
    for name in ("pass_share", "decode_share", "storage", "network"):
        assert getattr(gpu, name) == pytest.approx(getattr(GPUS["a100"], name))
    measured, assumed = gpu.provenance.splitlines()
    assert measured.endswith(": links within a node at 220 GB/s.")
    assert "training, decoding, links between nodes" in assumed


@pytest.mark.parametrize(
    ("device", "gpus", "reason"),
    [
        ("cpu", [A100], "CPU"),
        ("cuda", [EMULATED], "emulated"),
        ("cuda", [], "nvidia-smi"),
        ("cuda", [A100, "NVIDIA L4"], "several"),
    ],
)
def test_rates_of_other_devices_are_neither_written_nor_read(write_report, device, gpus, reason):
    assert json.loads(write_report(device, gpus).read_text())["rates"] == {}
    with pytest.raises(ValueError, match=f"--rates: .* measured on .*{reason}"):
        measured_gpu(write_report(device, gpus, rates={"training": 1e14}), ClusterConfig())


@pytest.mark.parametrize("rate", [0, -1, 150, float("nan"), float("inf"), "fast"])
def test_a_damaged_rate_is_rejected(write_report, rate):
    with pytest.raises(ValueError, match=r"verify\.json: .*rates\.network"):
        measured_gpu(write_report(rates={"network": rate}), ClusterConfig())


def test_a_report_from_an_a100_of_another_size_is_rejected(write_report):
    file = write_report()
    assert measured_gpu(file, ClusterConfig(gpu_type="a100_80gb")).memory == 80 << 30
    with pytest.raises(ValueError, match=r"cluster\.gpu_type: found 'a100_40gb'"):
        measured_gpu(file, ClusterConfig(gpu_type="a100_40gb"))


def test_an_edited_report_is_not_misread(write_report):
    pasted = write_report(hardware={"gpus": [f"{A100},\xa081920\xa0MiB, 0"]})
    assert measured_gpu(pasted, ClusterConfig()).memory == 80 << 30
    with pytest.raises(ValueError, match="device: found 'CUDA'"):
        measured_gpu(write_report("CUDA"), ClusterConfig())


def test_the_command_says_where_its_rates_come_from(write_report, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(plan, "best_fit", replace)
    monkeypatch.setattr(plan, "cost_advice", lambda *_: ())
    model = write_model_config(tmp_path / "model", **QWEN3_8B)
    paths = [f"{key}.path={model}" for key in ("student", "teachers.general", "teachers.domain")]
    command = ["plan", str(CAMOPD_CONFIGS / "medical.yaml"), *paths]
    assert run_cli(*command) == 0
    assert "assumed GPU rates" in capsys.readouterr().out
    command += ["--rates", str(write_report())]
    assert run_cli(*command) == 0
    assert f"measured on {A100}: training at 150 TFLOP/s" in capsys.readouterr().out
    for argument, message in {
        "cluster.gpu_type=h100": "cluster.gpu_type: found 'h100'",
        "--hardware=h100": "--hardware: ",
        "device=cpu": "--rates: ",
    }.items():
        assert run_cli(*command, argument) == 2
        assert message in capsys.readouterr().err
    for rates, message in {model: "does not exist", model / "config.json": "not a report"}.items():
        assert run_cli(*command[:-1], str(rates)) == 2
        assert message in capsys.readouterr().err
    write_report(rates={})
    assert run_cli(*command) == 2
    assert "no rates" in capsys.readouterr().err


def test_a_data_file_is_rejected_as_the_wrong_file_for_rates(tmp_path):
    file = tmp_path / "rows.jsonl"
    file.write_text("{}\n{}\n")
    with pytest.raises(ValueError, match=r"--rates: .*rows\.jsonl"):
        measured_gpu(file, ClusterConfig())
