"""What a site profile becomes: words and exports, never text that a shell would interpret."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml

from megadistill.config import ConfigError, read_tree
from megadistill.config.cluster import ClusterConfig
from megadistill.launch import sbatch_options, slurm
from tests.launch.configs import make_config

PROFILES = sorted((Path(__file__).parents[2] / "configs" / "clusters").glob("*.yaml"))


def job_script(directory: Path, cluster: ClusterConfig) -> str:
    parameters = sbatch_options.sbatch_parameters("run", cluster, directory)
    executor = slurm.GangExecutor(directory, python=sbatch_options.python_command(cluster))
    executor.update_parameters(**parameters)
    return executor.script()


def profile(name: str) -> ClusterConfig:
    tree = read_tree(next(path for path in PROFILES if path.stem == name))
    return make_config(cluster=tree["cluster"] | {"gpus_per_node": 8}).cluster


@pytest.mark.parametrize("path", PROFILES, ids=lambda path: path.stem)
def test_every_profile_that_ships_is_valid(path: Path, tmp_path: Path) -> None:
    cluster = make_config(**yaml.safe_load(yaml.safe_dump(read_tree(path)))).cluster
    assert "srun" in job_script(tmp_path, cluster)


def test_a_job_leaves_nothing_in_the_scratch_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "41")
    for name in ("megadistill-41", "megadistill-42"):
        (tmp_path / name).mkdir()
        monkeypatch.setenv("TMPDIR", str(tmp_path / name))
        sbatch_options.clear_scratch()
    assert [path.name for path in tmp_path.iterdir()] == ["megadistill-42"]


def test_the_job_script_sets_gpus_modules_scratch_and_environment_variables(tmp_path: Path) -> None:
    lines = job_script(tmp_path, profile("_generic")).splitlines()
    for line in (
        "#SBATCH --gpus-per-node=h100:8",
        "module load cuda",
        "export TMPDIR=/local/megadistill-$SLURM_JOB_ID",
        "export NCCL_SOCKET_IFNAME=ib0",
        "export UCX_NET_DEVICES=mlx5_0:1",
    ):
        assert line in lines
    assert not any("container" in line for line in lines)


@pytest.fixture
def caches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    """The user's HF_HOME and MEGADISTILL_CACHE, both in the home directory that containers do not see."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in (
        "HF_HOME",
        "HF_HUB_CACHE",
        "HF_DATASETS_CACHE",
        "MEGADISTILL_CACHE",
        "XDG_CACHE_HOME",
    ):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / ".cache" / "huggingface", tmp_path / ".cache" / "megadistill"


def image_python(recipe: str) -> str:
    """The Python that a container recipe puts first on the PATH."""
    text = (PROFILES[0].parents[2] / "containers" / recipe).read_text()
    return re.search(r'PATH="?(/[^:]+/bin):', text)[1] + "/python"


@pytest.mark.integration
@pytest.mark.parametrize("name", ["_pyxis", "_apptainer"])
def test_a_container_finds_the_users_models_and_can_write_its_caches(
    name: str, tmp_path: Path, caches: tuple[Path, Path]
) -> None:
    cluster = profile(name).model_copy(update={"modules": []})
    script = "\n".join(["scontrol() { :; }", *sbatch_options.setup_lines(cluster, tmp_path), "env"])
    inherited = {"PATH": os.environ["PATH"], "TRITON_CACHE_DIR": "/not/mounted"}
    printed = subprocess.check_output(["bash", "-c", script], env=inherited, text=True)
    variables = dict(line.split("=", 1) for line in printed.splitlines())
    assert (Path(variables["HF_HOME"]), Path(variables["MEGADISTILL_CACHE"])) == caches
    assert "TRITON_CACHE_DIR" not in variables  # Each node chooses its own.
    for variable in ("TILELANG_CACHE_DIR", "FLASHINFER_WORKSPACE_BASE"):
        assert Path(variables[variable]).is_relative_to(caches[1])
    assert all(cache.is_dir() for cache in caches)  # the runtimes refuse to mount what is missing


def test_with_pyxis_srun_starts_the_container(tmp_path: Path, caches: tuple[Path, Path]) -> None:
    lines = job_script(tmp_path, profile("_pyxis")).splitlines()
    words = shlex.split(next(line for line in lines if line.startswith("srun ")))
    assert "--container-image=/shared/images/megadistill.sqsh" in words
    mounts = ",".join(f"{path}:{path}" for path in ("/shared", "/local", *caches))
    assert f"--container-mounts={mounts}" in words
    assert f"--container-workdir={Path.cwd()}" in words
    assert "--no-container-mount-home" in words
    assert words[words.index("node") + 1 : words.index("-u")] == [image_python("Dockerfile")]
    assert any(line.startswith("trap requeue_if_asked") for line in lines)


@pytest.mark.parametrize("name", ["_pyxis", "_apptainer"])
def test_a_container_profile_leaves_the_sites_settings_alone(name):
    assert profile(name).model_fields_set <= {"modules", "scratch", "container", "gpus_per_node"}


@pytest.mark.parametrize(("mount", "warns"), [("/shared", True), ("/host:{cwd}:ro", False)])
def test_a_working_directory_outside_the_mounts_is_pointed_out(mount, warns, tmp_path, caplog):
    container = {"kind": "pyxis", "image": "image", "mounts": [mount.format(cwd=Path.cwd())]}
    job_script(tmp_path, ClusterConfig(container=container))
    assert ("cluster.container.mounts" in caplog.text) == warns


def test_apptainer_runs_python_in_the_image(tmp_path: Path, caches: tuple[Path, Path]) -> None:
    lines = job_script(tmp_path, profile("_apptainer")).splitlines()
    assert "#SBATCH --signal=B:USR1@900" in lines
    words = shlex.split(next(line for line in lines if line.startswith("srun ")))
    assert words[words.index("node") + 1 : words.index("-u")] == [
        *("apptainer", "exec", "--nv", f"--pwd={Path.cwd()}"),
        *(f"--bind={path}" for path in ("/shared", *caches)),
        *("--no-home", "/shared/images/megadistill.sif", image_python("megadistill.def")),
    ]


def test_no_value_is_interpreted_by_the_shell(tmp_path: Path) -> None:
    evil = "$(touch /tmp/x); `id` 'a' \"b\""
    cluster = ClusterConfig(
        partition=evil,
        modules=[evil],
        environment={"NAME": evil},
        scratch=evil,
        container={"kind": "apptainer", "image": evil, "mounts": [evil], "options": [evil]},  # type: ignore[arg-type]
    )
    script = job_script(tmp_path, cluster)
    assert script.count(shlex.quote(evil)) == 7  # Once for each setting above.
    words = shlex.split(next(line for line in script.splitlines() if line.startswith("srun ")))
    assert words.count(evil) == 2
    assert f"--bind={evil}" in words
    with pytest.raises(ConfigError, match=r"cluster\.environment"):
        make_config(cluster={"environment": {"A; id": "x"}})


@pytest.mark.parametrize(
    ("kind", "start"), [("singularity", "node singularity exec "), ("edf", " --environment=mine ")]
)
def test_other_runtimes_start_the_container_in_their_own_way(tmp_path, kind, start):
    script = job_script(tmp_path, ClusterConfig(container={"kind": kind, "image": "mine"}))
    assert start in script
    assert "--container-image" not in script


def test_mounts_belong_in_an_environment_definition_file():
    with pytest.raises(ConfigError, match=r"edf.*mounts"):
        make_config(cluster={"container": {"kind": "edf", "image": "mine", "mounts": ["/a"]}})


@pytest.mark.parametrize("option", ["--cleanenv", "-ce", "--containall", "-C", "--compat"])
def test_an_apptainer_option_that_hides_slurms_variables_is_rejected(tmp_path, option):
    container = {"kind": "apptainer", "image": "image", "options": ["--contain", option]}
    with pytest.raises(ValueError, match=f"container.options: found {option},"):
        job_script(tmp_path, ClusterConfig(container=container))
