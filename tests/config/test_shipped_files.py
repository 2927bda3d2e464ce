"""Configs are copied with the files they need, and copied job scripts find their environment."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from megadistill.commands.cli.check import problem_of
from megadistill.config import shipped
from tests.commands.test_cli import run_cli
from tests.launch.test_submit import make_command

ROOT = Path(__file__).parents[2]


def test_the_folder_holds_the_files_of_the_checkout() -> None:
    for name in ("configs/camopd/medical.yaml", "slurm/no_accounting/sacct"):
        assert (shipped.FOLDER / name).samefile(ROOT / name)


def test_every_shipped_file_has_a_description() -> None:
    found = shipped.descriptions()
    assert {"configs/embedded/raft.yaml", "configs/clusters/_generic.yaml", "slurm/raft.sh"} <= {
        *found
    }
    assert all(found.values())


def test_the_list_shows_whole_names(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_cli("recipes", "list") == 0
    words = capsys.readouterr().out.split()
    assert [name for name in shipped.descriptions() if name not in words] == []


def test_a_campaign_is_copied_with_all_that_its_stages_name_and_include(tmp_path: Path) -> None:
    made = shipped.copy("campaign/embedded_table", tmp_path)
    assert {str(path.relative_to(tmp_path / "configs")) for path in made} == {
        "campaign/embedded_table.yaml",
        "clusters/_local.yaml",
        "embedded/_data.yaml",
        "embedded/_medical.yaml",
        "embedded/_models.yaml",
        "embedded/camopd_medical.yaml",
        "embedded/mopd_medical.yaml",
        "embedded/sft_medical.yaml",
        "eval/embedded.yaml",
        "schemas/campaign.json",
        "schemas/eval.json",
        "schemas/run.json",
    }


@pytest.mark.parametrize("name", shipped.descriptions())
@pytest.mark.integration  # Checking an import path starts a process.
def test_every_copied_configuration_is_valid_where_it_was_copied_to(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for path in shipped.copy(name, Path()):
        if path.suffix == ".yaml" and not path.name.startswith("_"):
            assert problem_of(str(path), with_models=False) is None


def test_copying_a_shipped_file_onto_itself_is_a_no_op(tmp_path: Path) -> None:
    """As in a checkout, whose configurations the package links to."""
    (tmp_path / "configs").symlink_to(shipped.FOLDER / "configs")
    assert tmp_path / "configs/camopd/medical.yaml" in shipped.copy("camopd/medical", tmp_path)


def test_an_edited_file_is_not_overwritten(tmp_path: Path) -> None:
    shipped.copy("mopd/medical", tmp_path)
    shipped.copy("mopd/medical", tmp_path)
    edited = tmp_path / "configs/camopd/medical.yaml"
    edited.write_text("name: mine\n")
    with pytest.raises(ValueError, match=r"camopd/medical\.yaml: .*differs"):
        shipped.copy("mopd/medical", tmp_path)
    assert edited.read_text() == "name: mine\n"


def test_an_unknown_shipped_file_suggests_similar_names(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli("recipes", "copy", "camopd/medicl", str(tmp_path)) == 2
    said = capsys.readouterr().err
    assert "found 'camopd/medicl'" in said
    assert "configs/camopd/medical.yaml" in said


def test_a_shipped_file_outside_the_folder_is_unknown(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="NAME: found"):
        shipped.copy("../../pyproject.toml", tmp_path)


def chosen(folder: Path, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """What `slurm/env.sh` of `folder` takes for Python and configuration."""
    shell = (
        f'source {folder}/slurm/env.sh; choose configs/raft/llama32_3b.yaml; echo "$python $config"'
    )
    return subprocess.run(
        ["bash", "-c", shell], env=environment, capture_output=True, text=True, check=False
    )


@pytest.mark.integration
def test_a_copied_job_script_takes_python_from_the_environment_that_is_active(
    tmp_path: Path,
) -> None:
    shipped.copy("slurm/raft", tmp_path)
    scripts = tmp_path / "active/bin"
    scripts.mkdir(parents=True)
    (scripts / "python").symlink_to(sys.executable)
    (scripts / "megadistill").touch(mode=0o755)
    environment = {"PATH": f"{scripts}:{os.environ['PATH']}"}
    found = chosen(tmp_path, environment)
    assert found.stdout.split() == [
        str(scripts / "python"),
        str(tmp_path / "configs/raft/llama32_3b.yaml"),
    ]
    own = tmp_path / ".venv/bin/python"
    own.parent.mkdir(parents=True)
    own.symlink_to(sys.executable)
    assert chosen(tmp_path, environment).stdout.startswith(f"{own} ")
    named = chosen(tmp_path, environment | {"MEGADISTILL_PYTHON": "/usr/bin/env"})
    assert named.stdout.startswith("/usr/bin/env ")


@pytest.mark.integration
def test_a_copied_job_script_starts_the_nodes_with_its_own_configuration(tmp_path: Path) -> None:
    shipped.copy("slurm/camopd_medical", tmp_path / "mine")
    script = tmp_path / "mine/slurm/camopd_medical.sh"
    for name, text in (
        ("scontrol", f'echo "   Command={script} batch.size=8"'),  # as for a job that was submitted
        ("srun", 'echo "OOM_KILL_STEP=$SLURM_OOM_KILL_STEP $*"'),
        ("megadistill", ""),
        ("python", ""),
    ):
        command = tmp_path / "bin" / name
        command.parent.mkdir(exist_ok=True)
        command.write_text(f"#!/bin/bash\n{text}\n")
        command.chmod(0o755)
    spooled = tmp_path / "spool" / "slurm_script"
    spooled.parent.mkdir()
    spooled.write_bytes(script.read_bytes())
    environment = {"PATH": f"{tmp_path}/bin:/usr/bin:/bin", "SLURM_JOB_ID": "7"}
    done = subprocess.run(
        ["bash", spooled, "batch.size=8"],
        env=environment | {"SLURM_SUBMIT_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    config = tmp_path / "mine/configs/camopd/medical.yaml"
    words = f"{tmp_path}/bin/python -u -m megadistill node {config} batch.size=8"
    assert done.stdout.strip().endswith(words)
    assert "OOM_KILL_STEP=0 " in done.stdout


@pytest.mark.integration
def test_a_job_script_without_an_environment_says_what_to_do(tmp_path: Path) -> None:
    shipped.copy("slurm/raft", tmp_path)
    found = chosen(tmp_path, {"PATH": "/usr/bin:/bin"})
    assert found.returncode == 2
    assert f"{tmp_path}/.venv/bin/python" in found.stderr
    assert "MEGADISTILL_PYTHON" in found.stderr


@pytest.mark.integration
def test_jobs_that_share_a_log_resume_with_their_own_configs(tmp_path: Path) -> None:
    log = tmp_path / "jane.doe" / "train"
    log.parent.mkdir()
    log.touch()
    make_command(tmp_path, "scontrol", f'echo "   StdOut={log}"')
    make_command(
        tmp_path, "python", 'cat "${@: -1}" 2>/dev/null || echo "${@: -1}"; echo ...; echo :'
    )
    shell = f"source {ROOT}/slurm/env.sh; python=python config=$1 overrides=()"
    shell += "; apply_config; cat $config"

    def kept(job: str, config: str, restarts: str) -> str:
        environment = {
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "SLURM_JOB_ID": job,
            "SLURM_JOB_NAME": "a/b",
            "SLURM_RESTART_COUNT": restarts,
        }
        return subprocess.check_output(
            ["bash", "-c", shell, "-", config], env=environment, text=True
        )

    assert [kept("1", "a.yaml", "0"), kept("2", "b.yaml", "0")] == ["a.yaml\n", "b.yaml\n"]
    assert kept("1", "changed.yaml", "1") == "a.yaml\n"
    assert {path.name for path in log.parent.iterdir()} == {"train", "a-b-1.yaml", "a-b-2.yaml"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "at 192.0.2.1 "),
        ({"GLOO_SOCKET_IFNAME": "absent,ib0"}, "at 192.0.2.9 "),
        ({"GLOO_SOCKET_IFNAME": "ib0", "MASTER_ADDR": "node1i"}, "at node1i "),
        ({"MEGADISTILL_SRUN_OPTIONS": "--environment=mine"}, "/opt/megadistill/.venv/bin/python"),
    ],
)
def test_the_fit_script_follows_the_sites_network_and_container(tmp_path, variables, expected):
    make_command(tmp_path, "scontrol", 'echo "   NodeAddr=192.0.2.1 NodeHostName=node1"')
    make_command(
        tmp_path, "ip", '[[ $* == *ib0 ]] && echo "4: ib0    inet 192.0.2.9/24 scope global"'
    )
    make_command(tmp_path, "srun", 'echo "at $MASTER_ADDR $*"')
    job = {
        "PATH": f"{tmp_path}:/usr/bin:/bin",
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NODELIST": "node1",
        "MEGADISTILL_PROJECT": str(ROOT),
        "MEGADISTILL_PYTHON": sys.executable,
    }
    command = ["bash", ROOT / "slurm/fit.sh"]
    assert expected in subprocess.check_output(command, env=job | variables, text=True)
