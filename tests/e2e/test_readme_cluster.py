"""The README's cluster section, command by command, on three local Slurm nodes with emulated GPUs."""

import re
import shlex
import sys
from pathlib import Path

import huggingface_hub
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.launch.runtime.attempts import read_attempts
from megadistill.metrics import read_metrics
from megadistill.rundir import RunDir
from megadistill.verify.small_run import make_model, make_tokenizer
from tests.e2e.local_slurm import ROOT, local_cluster, wait_until
from tests.emulator.environment import emulated_environment
from tests.prepare import mock_hub
from tests.prepare.published import UNKNOWN_COMMIT, VOCABULARY, Repository

pytestmark = [
    pytest.mark.emulated,
    pytest.mark.megatron,
    pytest.mark.vllm,
    pytest.mark.slurm,
    pytest.mark.slow,
    pytest.mark.timeout(2700),
]

GENERAL, SPECIALIST = "Qwen/Qwen3-8B", "Intelligent-Internet/II-Medical-8B"
NODES = ["--nodes=3", "--gpus-per-node=2"]
PLUGINS = ["tests.gpu.crash", "tests.gpu.thresholds"]
PREEMPT_WITH_SIGTERM = "SlurmctldParameters=idle_on_node_suspend"
"""This only replaces the local cluster's `preempt_send_user_signal`."""
OVERRIDES = [
    "precision=fp8_current",
    # Layout: one pipeline stage on each of two nodes, and the engine on the third.
    "cluster.nodes=3",
    "cluster.gpus_per_node=2",
    "cluster.rollout_nodes=1",
    "parallel.tp=2",
    "parallel.pp=2",
    "rollout.engines=1",
    "rollout.tp=2",
    "rollout.max_num_seqs=2",
    # Steps: three general ones and a medical one.
    "steps=4",
    "checkpoint.every=2",
    # Batch and lengths.
    "batch.size=4",
    "batch.micro_batch_tokens=256",
    "data.max_prompt_tokens=192",
    "rollout.max_tokens=6",
    *(
        f"evaluate.heldout.{name}.{setting}"
        for name in ("general", "domain")
        for setting in ("prompts=2", "max_tokens=4")
    ),
]


def readme_commands(*prefix):
    """Return the commands of the cluster section's first code block that begin with `prefix`."""
    section = (ROOT / "README.md").read_text(encoding="utf-8").partition("## On a cluster")[2]
    block = re.search(r"```bash\n(.*?)```", section, re.DOTALL)[1]
    commands = [shlex.split(line, comments=True) for line in block.replace("&&", "\n").splitlines()]
    return [words for words in commands if tuple(words[: len(prefix)]) == prefix]


def tiny_repositories(directory):
    """Return the two models of the paper as tiny Qwen3 models, the second near the first."""
    tokenizer = make_tokenizer([VOCABULARY])
    shape = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "initializer_range": 0.02}
    model = make_model("qwen3", **shape).bfloat16()
    repositories = []
    for name in (GENERAL, SPECIALIST):
        model.save_pretrained(directory / name)
        tokenizer.save_pretrained(directory / name)
        files = {file.name: file.read_bytes() for file in (directory / name).iterdir()}
        repositories.append(Repository(name, UNKNOWN_COMMIT, files))
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(0.01 * torch.randn_like(parameter))
    return repositories


def preempt_when_waiting(cluster, job, run_dir):
    def is_waiting():
        assert cluster.state(job) not in ("COMPLETED", "FAILED"), f"see {run_dir}"
        return (run_dir / "waiting-for-preemption").exists()

    cluster.call("scontrol", "update", "PartitionName=main", "GraceTime=900")
    wait_until(is_waiting, patience_s=1500, every_s=2)
    hosts = cluster.call("squeue", "--noheader", f"--jobs={job}", "--format=%N")
    urgent = ("--partition=high", f"--nodelist={hosts}", "--exclusive", "--output=/dev/null")
    cluster.call("sbatch", *urgent, "--nodes=3", "--wrap=true")


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Run the section in a directory that stands for the user's clone, and return it."""
    directory = tmp_path_factory.mktemp("clone")
    for name in ("configs", "slurm"):
        (directory / name).symlink_to(ROOT / name)
    cache = directory / "hub"
    mock_hub.fill_cache(cache, with_tokenizers=False)
    with mock_hub.serve(tiny_repositories(directory / "models"), cache):
        for *_, name in readme_commands("hf", "download"):
            huggingface_hub.snapshot_download(name)
    environment = emulated_environment(directory / "gpus", 2, PLUGINS)
    environment["MEGADISTILL_SLURM_SETTINGS"] = PREEMPT_WITH_SIGTERM
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    with local_cluster(HF_HUB_CACHE=str(cache), **environment) as cluster:
        for command in readme_commands("megadistill", "prepare"):
            cluster.call(*command, "recipe.total=200", cwd=directory)
        ((sbatch, script),) = readme_commands("sbatch", "slurm/camopd_medical.sh")
        job = cluster.call(sbatch, "--parsable", *NODES, script, *OVERRIDES, cwd=directory)
        preempt_when_waiting(cluster, job, directory / "runs" / "camopd_medical")
        cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=1500)
        log = (directory / f"camopd-medical-{job}.log").read_text()
        assert cluster.state(job) == "COMPLETED", log
    return directory


@pytest.fixture(scope="module")
def run(directory):
    return RunDir(directory / "runs" / "camopd_medical")


def test_the_run_follows_the_schedule_in_fp8_on_gpus(run):
    rows = read_metrics(run.metrics_file)
    assert [(row["step"], row["branch"]) for row in rows] == list(
        enumerate(["start", "general", "general", "general", "domain"])
    )
    assert all(row["grad_norm"] > 0 and row["publish/gb"] > 0 for row in rows[1:])
    assert rows[1]["fp8/p99_gap_error"] > 0
    assert run.load_config().on_gpu
    assert run.read_progress().done


def test_a_kill_loses_the_steps_since_the_checkpoint_and_preemption_loses_none(run):
    logs = [run.log_file("trainer-0", attempt).read_text() for attempt in range(run.num_attempts)]
    steps = [[int(step) for step in re.findall(r" step (\d+) +phase", log)] for log in logs]
    assert steps == [[1, 2, 3], [3], [4]]
    assert [attempt.status for attempt in read_attempts(run)] == ["failed", "stopped", "done"]
    assert "SIGTERM" in read_attempts(run)[1].message
    assert "deprecated" not in "".join(logs).lower()  # Megatron's notices to its callers


def test_the_export_loads_in_transformers_and_has_moved_by_four_small_steps(run, directory):
    exported, loading = AutoModelForCausalLM.from_pretrained(run.export, output_loading_info=True)
    assert not any(loading.values())
    assert len(list(run.export.glob("*.safetensors"))) > 1
    start = AutoModelForCausalLM.from_pretrained(directory / "models" / SPECIALIST).state_dict()
    changes = torch.cat(
        [(value - start[name]).abs().flatten() for name, value in exported.state_dict().items()]
    )
    # An Adam step moves a weight by about the learning rate, and rounding to bf16 can double that.
    assert 0 < changes.max() <= 2 * 4 * 1.1 * run.load_config().optimizer.lr
    tokenizer = AutoTokenizer.from_pretrained(run.export)
    chat = [{"role": "user", "content": "What is the"}]
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")
    assert exported(**prompt).logits.isfinite().all()
