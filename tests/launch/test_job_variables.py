"""Variables in job scripts, which real bash runs here with stand-ins for Slurm's commands."""

import os
import random
import shlex
import subprocess
from pathlib import Path

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.config.notices import warn_once
from megadistill.config.variables import escape, expand, split, split_with_home
from megadistill.launch.sbatch_options import sbatch_parameters
from megadistill.launch.shell_words import shell_word
from megadistill.launch.slurm import batch_executor
from tests.config.text_settings import IN_JOB_SCRIPT
from tests.launch.test_container import ENV_SCRIPT
from tests.launch.test_submit import make_command

pytestmark = pytest.mark.integration

RECORD = 'printf "%s\\0" "$@" >>"$RECORDS/arguments"'
SRUN = f"""{RECORD}
while [[ $1 != bash ]]; do shift; done
command=("${{@:1:4}}")
for node in 0 1; do
  [[ -d ${{TMPDIR-/}} ]] || mkdir "$TMPDIR" 2>/dev/null || TMPDIR=/tmp # As slurmstepd does.
  SLURM_TMPDIR=${{SLURM_TMPDIR/node0/node$node}} "${{command[@]}}" env -0 >"$RECORDS/task$node"
done"""
"""Starts each of two nodes' tasks with `env` in place of Python."""
SPECIAL = "a  b*'\"$(touch ran)`touch ran`;$HOME"


@pytest.fixture
def run_job(tmp_path, monkeypatch):
    """Run a job's script, and return its result, its commands' arguments and its tasks' variables."""
    warn_once.cache_clear()
    monkeypatch.chdir(tmp_path)
    for name, body in {"srun": SRUN, "module": RECORD, "scontrol": ":"}.items():
        make_command(tmp_path, name, body)

    def run(cluster, **variables):
        executor = batch_executor("job", ClusterConfig(**cluster), tmp_path)
        executor.folder.mkdir(parents=True)
        script = executor.script()
        node = {
            "PATH": f"{tmp_path}:/usr/bin:/bin",
            "HOME": str(tmp_path / "home"),
            "RECORDS": str(tmp_path),
            "SLURM_JOB_ID": "7",
            "SLURM_TMPDIR": str(tmp_path / "node0"),
        }
        done = subprocess.run(
            ["bash", "-c", script],
            env=node | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert not (tmp_path / "ran").exists()
        records = [tmp_path / name for name in ("arguments", "task0", "task1")]
        arguments, *tasks = (f.read_text().split("\0")[:-1] if f.exists() else [] for f in records)
        return done, arguments, [dict(line.split("=", 1) for line in task) for task in tasks]

    return run


def cluster_with(setting, kind, text):
    section, key = setting.split(".")
    values = {
        "environment": {"SETTING": text},
        "modules": [text],
        "mounts": [text],
        "options": [text],
    }
    change = {key: values.get(key, text)}
    container = {"kind": kind, "image": "image"}
    if section == "ClusterConfig":
        return change
    return {"container": container | change}


@pytest.mark.parametrize("kind", ["pyxis", "apptainer"])
@pytest.mark.parametrize("setting", IN_JOB_SCRIPT)
def test_every_setting_of_the_job_script_expands_variables_and_nothing_else(run_job, setting, kind):
    text = "~/$PROJECT/${NO_SUCH:-it's $USER}/\\$USER/$(touch ran)`touch ran`; 'a' \"b\""
    _, arguments, tasks = run_job(cluster_with(setting, kind, text), PROJECT=SPECIAL, USER="ada")
    expected = f"{Path.cwd()}/home/{SPECIAL}/it's ada/$USER/$(touch ran)`touch ran`; 'a' \"b\""
    assert any(expected in word for word in (*arguments, *tasks[0].values()))


@pytest.mark.parametrize(
    ("text", "before", "after"),
    [
        ("/opt/lib:$LD_LIBRARY_PATH", "/node/lib", "/opt/lib:/node/lib"),
        ("/opt/lib:$LD_LIBRARY_PATH", None, "/opt/lib"),
        ("${LD_LIBRARY_PATH}:/opt/lib", None, "/opt/lib"),
        ("/a:$LD_LIBRARY_PATH:/b", "", "/a:/b"),
        ("/a${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}", "/b", "/a:/b"),
    ],
)
def test_a_search_path_is_extended_once_and_gets_no_empty_item(
    run_job, monkeypatch, text, before, after
):
    monkeypatch.setenv("LD_LIBRARY_PATH", "/login/lib")
    cluster = {"nodes": 2, "environment": {"LD_LIBRARY_PATH": text}}
    done, _, tasks = run_job(cluster, **({} if before is None else {"LD_LIBRARY_PATH": before}))
    assert [task["LD_LIBRARY_PATH"] for task in tasks] == [after, after]
    assert not done.stderr


def test_each_node_uses_its_own_values_unless_setup_has_replaced_them(run_job, tmp_path):
    environment = {"INNER": "$CACHE/inner", "CACHE": "$TMPDIR/triton", "OWN": "$SLURM_TMPDIR/own"}
    cluster = {"nodes": 2, "scratch": "$SLURM_TMPDIR", "environment": environment}
    _, _, tasks = run_job(cluster | {"setup": ["export OWN=/mine"]})
    for node, task in enumerate(tasks):
        assert task["INNER"] == f"{tmp_path}/node{node}/megadistill-7/triton/inner"
        assert Path(task["TMPDIR"]).is_dir()
        assert task["OWN"] == "/mine"


def test_a_scratch_directory_that_cannot_be_created_leaves_slurms_fallback(run_job):
    _, _, tasks = run_job({"nodes": 2, "scratch": "/dev/null/$SLURM_JOB_ID"})
    assert [task["TMPDIR"] for task in tasks] == ["/tmp", "/tmp"]


def test_text_that_is_no_defined_variable_stays_as_written(run_job, caplog):
    environment = {"A": "/usr/$LIB/a.so", "B": "pa$$word", "C": "$(hostname)", "D": "hi $USER"}
    done, _, tasks = run_job({"environment": environment}, USER="ada")
    assert {name: tasks[0][name] for name in environment} == environment | {"D": "hi ada"}
    assert "cluster.environment.A: $LIB" in done.stderr
    assert [message.split(": ")[1][-1] for message in caplog.messages] == ["C"]


@pytest.mark.parametrize("kind", ["pyxis", "apptainer"])
@pytest.mark.parametrize("setting", ["ClusterConfig.scratch", "ContainerConfig.image"])
def test_an_undefined_variable_in_a_path_ends_the_job_and_is_named(run_job, setting, kind):
    done, arguments, _ = run_job(cluster_with(setting, kind, "$NO_SUCH/a"))
    assert (bool(done.returncode), arguments) == (True, [])
    assert "NO_SUCH" in done.stderr
    assert setting.split(".")[1] in done.stderr


def test_shared_caches_follow_the_variables_of_the_job(run_job, tmp_path):
    container = {"kind": "pyxis", "image": "i", "mounts": ["$PROJECT"], "share_caches": True}
    environment = {"HF_HOME": "$PROJECT/hf", "MEGADISTILL_CACHE": "cache/$SLURM_JOB_ID"}
    project = tmp_path / "a project"
    cluster = {"container": container, "environment": environment}
    _, arguments, tasks = run_job(cluster, PROJECT=str(project))
    (mounts,) = (word for word in arguments if word.startswith("--container-mounts="))
    for path in (project, project / "hf", tmp_path / "cache/7"):
        assert f"{path}:{path}" in mounts.partition("=")[2].split(",")
        assert path.is_dir()
    assert tasks[0]["TILELANG_CACHE_DIR"] == f"{tmp_path}/cache/7/container/tilelang"


def test_values_that_refer_to_each_other_are_rejected(run_job):
    with pytest.raises(ValueError, match=r"cluster\.environment: .*[AB] and [AB]"):
        run_job({"environment": {"A": "$B", "B": "$A"}})


def test_sbatch_options_are_expanded_at_submission_and_stay_one_line(tmp_path, monkeypatch):
    cluster = ClusterConfig(sbatch_options=["--mail-user=$WHO@example.org"])
    monkeypatch.setenv("WHO", "ada")
    options = sbatch_parameters("job", cluster, tmp_path)["additional_parameters"]
    assert options["mail_user"] == "ada@example.org"
    monkeypatch.setenv("WHO", "ada\nid")
    with pytest.raises(ValueError, match=r"cluster\.sbatch_options"):
        sbatch_parameters("job", cluster, tmp_path)


def test_python_the_job_script_and_the_sbatch_scripts_expand_random_text_alike(tmp_path):
    pieces = [
        "$A",
        "${A}",
        "${E:-",
        "${A:-",
        "${A:+",
        "${E:+",
        "}",
        "{",
        "\\",
        "$$",
        "$(touch ran)",
    ]
    pieces += ["`", "'", '"', " ", "\n", "*", "/", ":", "~/", "!", "\\$A", "#", "-"]
    rng = random.Random(0)
    texts = ["".join(rng.choices(pieces, k=rng.randint(1, 7))) for _ in range(400)]
    variables = {"A": SPECIAL, "E": "", "HOME": "/home/a b"}

    def printed(lines):
        environment = variables | {"PATH": os.environ["PATH"]}
        script = "\n".join(lines).encode()
        output = subprocess.check_output(["bash"], input=script, env=environment, cwd=tmp_path)
        return output.decode().split("\0")[:-1]

    expected = [expand(split_with_home(text), variables) for text in texts]
    assert printed(f"printf '%s\\0' {shell_word(split_with_home(t))}" for t in texts) == expected
    calls = [f"expand X {shlex.quote(text)}; printf '%s\\0' \"$expanded\"" for text in texts]
    assert printed(["set -eu", f"source {ENV_SCRIPT}", *calls]) == expected
    assert [expand(split(escape(text)), variables) for text in texts] == texts
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("is_set", [True, False])
def test_an_sbatch_script_expands_its_container_settings_on_the_node(tmp_path, is_set):
    make_command(tmp_path, "srun", 'printf "%s\\n" "$@"')
    make_command(tmp_path, "scontrol", ":")
    job = {
        "PATH": f"{tmp_path}:/usr/bin:/bin",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NODELIST": "node1",
        "SLURM_SUBMIT_DIR": tmp_path,
        "MEGADISTILL_PROJECT": ENV_SCRIPT.parents[1],
        "MEGADISTILL_PYTHON": "$SLURM_TMPDIR/python",
        "MEGADISTILL_SRUN_OPTIONS": "--chdir=$SLURM_TMPDIR",
        "MEGADISTILL_CONTAINER": "apptainer exec --bind ${SLURM_TMPDIR}:/tmp $(id).sif",
    } | ({"SLURM_TMPDIR": "/a b"} if is_set else {})
    command = ["bash", ENV_SCRIPT.with_name("camopd_medical.sh")]
    done = subprocess.run(command, env=job, capture_output=True, text=True, check=False)
    expected = {"/a b/python", "--chdir=/a b", "/a b:/tmp", "$(id).sif"}
    assert (expected <= set(done.stdout.splitlines())) == is_set
    assert ("SLURM_TMPDIR" in done.stderr, done.returncode) == (not is_set, 0 if is_set else 2)
