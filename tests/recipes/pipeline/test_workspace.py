"""The user's edits to the configs of a recipe."""

import pytest

from megadistill.config import read_tree
from megadistill.launch.rundir import RunDir
from megadistill.recipes.pipeline.workspace.config_edits import write_config
from tests.recipes.pipeline.findings import workspace_in


def test_only_what_the_recipe_changes_replaces_an_edit(tmp_path):
    workspace = workspace_in(tmp_path)
    file = workspace.config_file("test")
    write_config(workspace, "test", {"ifeval": {"limit": 20, "tokens": 64}, "old": 1}, "A test.")
    text = file.read_text().replace("tokens: 64", "tokens: 99  # Mine.")
    file.write_text(text.replace("limit: 20", "limit: 25") + "seed: 5\n")
    write_config(workspace, "test", {"ifeval": {"limit": 30, "tokens": 64}, "new": 2}, "A test.")
    assert read_tree(file) == {"ifeval": {"limit": 30, "tokens": 99}, "seed": 5, "new": 2}
    assert "# Mine." in file.read_text()


@pytest.mark.integration
def test_a_run_takes_an_edit_only_if_it_failed_before_its_first_step(simulated, capsys):
    simulated.specialize_until("sft", "--method=sft")
    run = RunDir(simulated.output / "runs" / "sft")
    run.begin_attempt()
    file = simulated.output / "configs" / "sft.yaml"
    file.write_text(file.read_text().replace("decay: linear", "decay: cosine"))
    capsys.readouterr()
    assert (simulated.specialize("--method=sft"), simulated.started) == (2, [])
    assert str(run.path) in capsys.readouterr().err
    run.metrics_file.unlink()
    simulated.specialize_until("evaluate", "--method=sft")
    assert run.load_config().optimizer.decay == "cosine"
