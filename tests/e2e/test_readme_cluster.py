"""The README's `sbatch` command, and the manual's steps before it, on two nodes of emulated GPUs."""

import re
import shlex
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import huggingface_hub
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.commands.verify.fp8 import WHOLE_BLOCKS
from megadistill.commands.verify.small_run import make_model, make_tokenizer
from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import read_attempts
from tests.e2e.local_slurm import ROOT, Cluster, local_cluster, wait_until
from tests.emulator.environment import emulated_environment
from tests.emulator.vllm_cpu import EVENTS
from tests.forking.proxy import COLD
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
NODES = ["--nodes=2", "--gpus-per-node=2"]
SBATCH = ("sbatch", "slurm/camopd_medical.sh")
RELEASE_0_6 = "fe339e27"
PLUGINS = ["tests.gpu.crash", "tests.gpu.thresholds"]
PREEMPT_WITH_SIGTERM = "SlurmctldParameters=idle_on_node_suspend"
"""This only replaces the local cluster's `preempt_send_user_signal`."""
OVERRIDES = [
    # The layout follows from the size of the job.
    "cluster.gpus_per_node=2",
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


def commands_in(page, *prefix):
    """Return the commands in a page's shell blocks that begin with `prefix`."""
    blocks = re.findall(r"```bash\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)
    lines = "".join(blocks).replace("\\\n", "").replace("&&", "\n").splitlines()
    commands = [shlex.split(line, comments=True) for line in lines]
    return [words for words in commands if tuple(words[: len(prefix)]) == prefix]


def tiny_repositories(directory):
    """Return the two models of the paper as tiny Qwen3 models, the second near the first."""
    tokenizer = make_tokenizer([VOCABULARY])
    shape = {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "initializer_range": 0.02}
    model = make_model("qwen3", **shape, **WHOLE_BLOCKS).bfloat16()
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
    cluster.call("sbatch", *urgent, "--nodes=2", "--wrap=true")


@contextmanager
def prepared_cluster(directory):
    """Start a cluster, and get the models and prompts in `directory`, which stands for a clone."""
    for name in ("configs", "slurm"):
        (directory / name).symlink_to(ROOT / name)
    cache = directory / "hub"
    mock_hub.fill_cache(cache, with_tokenizers=False)
    with mock_hub.serve(tiny_repositories(directory / "models"), cache):
        for *_, name in commands_in("docs/camopd.md", "hf", "download"):
            huggingface_hub.snapshot_download(name)
    environment = emulated_environment(directory / "gpus", 2, PLUGINS)
    environment["MEGADISTILL_SLURM_SETTINGS"] = PREEMPT_WITH_SIGTERM
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    with local_cluster(HF_HUB_CACHE=str(cache), WANDB_MODE="offline", **environment) as cluster:
        for command in commands_in("docs/camopd.md", "megadistill", "prepare"):
            cluster.call(*command, "recipe.total=200", cwd=directory)
        yield cluster


def assert_ends(cluster, job, directory, state):
    cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=1500)
    assert cluster.state(job) == state, (directory / f"camopd-medical-{job}.log").read_text()


def steps_by_attempt(run):
    logs = [run.log_file("trainer-0", attempt).read_text() for attempt in range(run.num_attempts)]
    return [[int(step) for step in re.findall(r" step (\d+) +phase", log)] for log in logs]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Run the README's command with FP8 and Weights & Biases, and return the user's clone."""
    directory = tmp_path_factory.mktemp("clone")
    commands = commands_in("README.md", *SBATCH)
    ((sbatch, *arguments),) = {tuple(one) for one in commands if "log.wandb=online" in one}
    with prepared_cluster(directory) as cluster:
        job = cluster.call(sbatch, "--parsable", *NODES, *arguments, *OVERRIDES, cwd=directory)
        preempt_when_waiting(cluster, job, directory / "runs" / "camopd_medical")
        assert_ends(cluster, job, directory, "COMPLETED")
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
    assert "fp8/p99_gap_error" not in rows[1]  # Scores are in bf16.
    config = run.load_config()
    assert (config.on_gpu, config.precision) == (True, "fp8_blockwise")
    assert run.read_progress().done


def test_each_nodes_engine_stays_awake_until_memory_runs_out_and_then_wakes_once_per_step(
    run, directory
):
    config = run.load_config()
    assert (config.rollout.engines, config.rollout.tp, config.parallel.tp) == (2, 2, 2)
    assert not config.publishes_files
    events = (directory / "gpus" / EVENTS).read_text().split()
    logs = [run.log_file("trainer-0", attempt).read_text() for attempt in range(3)]
    assert ["everything stays on the GPU" in log for log in logs] == [True, False, False]
    # Four workers sample in two steps while they take turns, each in an attempt of its own.
    assert events.count("wake-cache") == events.count("discard-weights") == 4 * 2


def test_weights_and_biases_has_a_log_of_every_attempt(run):
    assert run.load_config().log.wandb == "online"
    files = sorted(run.path.glob("wandb/offline-run-*/*.wandb"))
    assert len(files) == run.num_attempts
    assert b"grad_norm" in files[-1].read_bytes()


def test_a_failure_loses_the_steps_since_the_checkpoint_and_preemption_loses_none(run):
    logs = [run.log_file("trainer-0", attempt).read_text() for attempt in range(run.num_attempts)]
    assert steps_by_attempt(run) == [[1, 2, 3], [3], [4]]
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


def unpack_release(directory):
    """Unpack release 0.6, with its medical layout reduced to one trainer node and one engine."""
    command = ["git", "archive", RELEASE_0_6, "configs", "megadistill", "slurm"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("This checkout lacks the history of release 0.6.")
    directory.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=directory, check=True)
    paper = directory / "configs" / "camopd" / "_paper.yaml"
    text = paper.read_text().replace("engines: 4", "engines: 1").replace("tp: 4", "tp: 2")
    paper.write_text(text.replace("rollout_nodes: 2", "rollout_nodes: 1"))
    return directory


@pytest.mark.extended
def test_the_same_command_finishes_a_run_that_release_0_6_began(tmp_path):
    release = unpack_release(tmp_path / "release")
    run = RunDir(tmp_path / "runs" / "camopd_medical")
    command = ("sbatch", "--parsable", "--no-requeue", *NODES, SBATCH[1], *OVERRIDES)
    with prepared_cluster(tmp_path) as cluster:
        path = f"{release}:{cluster.environment['PYTHONPATH']}"
        old = {"PYTHONPATH": path, "MEGADISTILL_PROJECT": str(release)}
        old[COLD] = "megadistill"  # A fork would have imported the current release.
        job = Cluster(cluster.environment | old).call(*command, cwd=tmp_path)
        assert_ends(cluster, job, tmp_path, "FAILED")  # `tests.gpu.crash` fails a rank.
        assert run.load_config().rollout.placement == "dedicated"
        undisturbed = cluster.environment | emulated_environment(tmp_path / "gpus", 2)
        undisturbed["PATH"] = cluster.environment["PATH"]
        job = Cluster(undisturbed).call(*command, cwd=tmp_path)
        assert_ends(cluster, job, tmp_path, "COMPLETED")
    assert run.load_config().rollout.placement == "colocated"
    assert steps_by_attempt(run) == [[1, 2, 3], [3, 4]]
    assert AutoModelForCausalLM.from_pretrained(run.export).config.model_type == "qwen3"
