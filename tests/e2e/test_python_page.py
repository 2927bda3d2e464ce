"""The examples of docs/python.md run as written, on Slurm, with a tiny run in the medical one's place."""

import json
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from megadistill.commands.verify.small_run import losses, make_models, write_run
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempts import read_attempts
from megadistill.launch.runtime.node_context import free_port, is_free
from megadistill.launch.slurm import NO_ACCOUNTING
from tests.e2e.local_slurm import ROOT, shared_cluster, used_here, wait_until
from tests.migrations.support import run_cli
from tests.models.convert.conftest import assert_same, read_all
from tests.models.convert.test_conversion import run_tool

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.slow,
    pytest.mark.timeout(1800),
]


def examples(page, heading):
    """Return the code blocks of a section."""
    text = (ROOT / "docs" / page).read_text()
    section = re.search(rf"^#+ {heading}\n(.+?)(?=^##|\Z)", text, re.MULTILINE | re.DOTALL)[1]
    return re.findall(r"^```\w+\n(.+?)^```$", section, re.MULTILINE | re.DOTALL)


def run_python(heading, variables):
    (code,) = examples("python.md", heading)
    exec(code, variables)


def run_commands(heading, monkeypatch):
    """Run a section's commands in this process, which has already imported torch."""
    (code,) = examples("python.md", heading)
    for line in code.replace("step-000110", "step-000001").splitlines():
        program, *words = shlex.split(line)
        if program == "megadistill":
            assert run_cli(" ".join(words)) == 0
        else:
            script = Path(words[0]).relative_to("tools")
            assert run_tool(str(script), *words[1:], monkeypatch=monkeypatch) == 0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The reader's cluster and working directory. A run has a trainer's node and an engine's."""
    folder = tmp_path_factory.mktemp("reader")
    make_models(folder)
    branches = {
        "general": {"pool": "general", "teacher": "general", "role": "recover"},
        "domain": {"pool": "medical", "teacher": "domain", "role": "preserve"},
    }
    config = write_run(
        folder,
        "camopd_medical",
        steps=2,
        algorithm={
            "kind": "custom",
            "import_path": "tests.e2e.paced_training:HeldMopd",
            "branches": branches,
        },
        cluster={"nodes": 2, "rollout_nodes": 1},
        checkpoint={"every": 1, "export_every": 1},
    )
    (folder / "configs/camopd").mkdir(parents=True)
    config.rename(folder / "configs/camopd/medical.yaml")
    (folder / "Qwen").mkdir()
    (folder / "Qwen/Qwen3-8B").symlink_to(folder / "general")
    environment = {
        "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
        "PATH": f"{NO_ACCOUNTING}{os.pathsep}{os.environ['PATH']}",
    }
    with (
        shared_cluster(**environment) as started,
        used_here(started),
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.chdir(folder)
        yield started


@pytest.fixture(scope="module")
def variables(cluster):
    """The reader's variables after the first example."""
    variables = {}
    run_python("Submit a run", variables)
    return variables


@pytest.fixture(scope="module")
def submitted(variables):
    return RunDir(Path("runs/seed_1").absolute())


@pytest.fixture(scope="module")
def requeued(cluster, variables):
    """The run of the reader's own executor, which got the page's signal during its first step."""
    run = RunDir(Path("runs/own").absolute())
    Path("hold").touch()
    with ThreadPoolExecutor(1) as threads:
        example = threads.submit(run_python, "Use your own executor", variables)
        try:
            wait_until(lambda: Path("held").exists() or example.done())
            if not example.done():
                (command,) = examples("python.md", "Requeueing")
                cluster.call(*shlex.split(command.replace("JOB_ID", variables["job"].job_id)))
                wait_until(lambda: run.stop_file.exists() or example.done())
        finally:
            Path("hold").unlink()
        example.result()
    return run


def test_a_requeued_job_of_an_own_executor_equals_the_submitted_run(submitted, requeued, variables):
    assert variables["run"].export_dir == requeued.export
    attempts = [(attempt.status, attempt.step) for attempt in read_attempts(requeued)]
    assert attempts == [("stopped", 1), ("done", 2)]
    assert len(losses(requeued)) == 2
    assert losses(requeued) == losses(submitted)
    assert_same(read_all(requeued.export), read_all(submitted.export))


def test_an_array_trains_each_run_with_its_own_settings(requeued, variables):
    run_python("Submit an array of runs", variables)
    assert len({job.job_id.partition("_")[0] for job in variables["jobs"]}) == 1
    for job, changes in zip(variables["jobs"], variables["sweep"], strict=True):
        run = job.results()[0]
        assert run.path.name == changes["name"]
        assert run.metrics()["learning_rate"].max() == pytest.approx(changes["optimizer.lr"])
        assert run.status().done


@pytest.fixture(scope="module")
def converted(submitted):
    with pytest.MonkeyPatch.context() as patch:
        run_commands("Convert to Hugging Face format", patch)
    return Path("model")


def test_the_conversions_equal_the_runs_exports(submitted, converted, monkeypatch):
    assert_same(read_all(converted), read_all(submitted.export))
    assert_same(read_all(Path("earlier")), read_all(submitted.step_export(1)))
    run_commands("Convert to Megatron format", monkeypatch)
    for checkpoint, model in (("ckpt", Path("general")), ("model_ckpt", converted)):
        assert run_cli(f"convert hf {checkpoint} {checkpoint}_back") == 0
        assert_same(read_all(Path(f"{checkpoint}_back")), read_all(model))


@pytest.mark.extended
def test_vllm_serves_the_converted_model(converted):
    port = free_port()
    serve, ask = (
        code.replace("8000", str(port)) for code in examples("python.md", "Serve the model")
    )
    # vLLM's CPU build needs the wrapper and the settings of the section on CPUs.
    (on_cpu,) = examples("python.md", "On a CPU")
    exports, _, options = re.split(r"(python -m .+\\\n)", on_cpu)
    wrapper = f"exec {shlex.quote(sys.executable)} -m megadistill.inference.vllm_serve"
    command = f"{exports}{serve.strip().replace('vllm serve', wrapper)} {options}"

    def answer():
        return subprocess.run(["bash", "-c", ask], capture_output=True, check=False).stdout

    with subprocess.Popen(["bash", "-c", command]) as server:
        try:
            wait_until(lambda: server.poll() is not None or answer(), every_s=2)
            assert not is_free(port)
            assert "word" in json.loads(answer())["choices"][0]["message"]["content"]
        finally:
            server.terminate()
