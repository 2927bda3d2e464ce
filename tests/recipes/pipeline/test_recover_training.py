"""The methods of `recover` that only train, and the choice among the steps of a run."""

from pathlib import Path

import pytest

from megadistill.config import RunConfig, load
from megadistill.config.distillation import apportion
from megadistill.data.sources import read_pool
from megadistill.launch.run_result import RunResult, Validation
from megadistill.launch.rundir import RunDir
from megadistill.recipes.pipeline.phases.training import best_steps
from megadistill.recipes.pipeline.stages.run_configs import has_improved
from megadistill.recipes.recover import prompts as recover_inputs
from tests.recipes.pipeline.simulation import RESULTS, make_inputs, returned_path


@pytest.fixture
def simulate(simulate_recover):
    def simulate(settings=(), **options):
        return simulate_recover({"method": "average"} | dict(settings), **options)

    return simulate


def kept(step):
    return str(RunDir(Path("conversations")).best_export(step))


def result_of(*steps):
    """Describe a run that keeps all its steps, given the validation loss and the domain loss of each."""
    return RunResult(
        validations=tuple(
            Validation(
                step=n,
                metrics={"domain/forward_kl": domain_loss, "domain/nll": -9 * domain_loss},
                loss=loss,
                path=kept(n) if n else None,
            )
            for n, (loss, domain_loss) in enumerate(steps)
        )
    )


@pytest.mark.parametrize(
    ("settings", "start"),
    [
        ({}, "average-75"),
        ({"method": "auto", "start": 0.5}, "average-50"),
        ({"start": 1}, "specialist"),
    ],
)
def test_method_average_distills_from_its_start(simulate, settings, start):
    simulation, findings = simulate(settings)
    (run,) = simulation.runs.values()
    assert (Path(run.student.path).name, simulation.fitted) == (start, [])
    assert returned_path(findings).endswith(kept(run.steps))
    assert findings.min_domain_score == pytest.approx(0.97 * 0.8)


def test_the_best_validation_loss_and_the_best_domain_loss_are_measured():
    result = result_of((1.0, 0.0), (0.7, 0.1), (0.4, 0.3), (0.5, 0.2))
    assert [one.step for one in best_steps(result, ["domain/forward_kl"])] == [2, 1]
    assert [one.step for one in best_steps(result, ["general/nll"])] == [2, 3]


@pytest.mark.parametrize(
    ("losses", "expected"),
    [((1, 2, 0.9), True), ((1, 2, 1), False), ((1, None), False), ((None, None), True)],
)
def test_a_run_has_improved_unless_its_validation_loss_shows_otherwise(losses, expected):
    assert has_improved(result_of(*((loss, 0) for loss in losses))) == expected


def test_the_step_with_the_lowest_validation_loss_is_preferred(simulate):
    _, findings = simulate({"steps": 40}, losses=(1.0, 0.5, 0.6))
    assert returned_path(findings).endswith(kept(20))


@pytest.mark.parametrize(
    ("last", "reason"), [((0.0, 0.01), "domain score"), ((0.8, 0.01, 0.3), "30.0%")]
)
def test_another_step_is_returned_if_the_best_loses_the_domain_or_its_endings(
    simulate, last, reason
):
    _, findings = simulate({"steps": 40}, results={kept(40): last})
    assert returned_path(findings).endswith(kept(20))
    assert reason in findings.candidates[-1].rejection


def test_a_weight_average_is_returned_and_named_if_no_step_qualifies(simulate):
    _, findings = simulate(results={"average-75": (0.8, 0.05), "conversations": (0.5, 0.05)})
    assert findings.returned == "average"
    assert returned_path(findings).endswith("average-75")
    assert "75%" in findings.verdict


def test_a_model_that_still_answers_general_prompts_with_labels_is_not_returned(simulate):
    results = {"average-75": (0.8, 0.4, 1, 0), "conversations": (0.72, 0.08)}
    _, findings = simulate(results=results, general_pairs=16)
    assert findings.returned is None
    assert "conversations" in findings.tested["recovered"].path


def test_a_higher_limit_is_not_suggested_if_no_model_would_qualify_with_it(simulate):
    names = RESULTS.keys() - {"base", "specialist"}
    _, findings = simulate(results=dict.fromkeys(names, (0.7, 0.4, 1, 0)), general_pairs=16)
    assert findings.returned is None
    assert "`steps`" in findings.verdict
    assert "--max-domain-drop" not in findings.verdict


def test_models_that_cannot_be_averaged_start_from_the_specialist(simulate, recover_settings):
    simulation, findings = simulate({"learning_rate": 3e-5}, merge_problem="lm_head: is absent")
    assert simulation.runs["conversations"].student.path == recover_settings["specialist"]
    assert simulation.runs["conversations"].optimizer.lr == 3e-5
    assert "average" not in findings.tested
    assert any("lm_head" in caveat for caveat in findings.caveats)


def test_method_camopd_has_the_algorithm_and_optimizer_of_the_papers_recipe(
    simulate, recover_settings
):
    simulation, findings = simulate({"method": "camopd", "max_tokens": 20})
    paper = load(RunConfig, "configs/camopd/medical.yaml")
    run = simulation.runs["conversations"]
    expected = paper.algorithm.model_dump()
    expected["domain"]["pool"] = "domain"
    algorithm = run.algorithm.model_dump()
    for branch in ("general", "domain"):  # Each teacher reads its own form of a conversation.
        expected[branch]["teacher_context"] = algorithm[branch]["teacher_context"]
    assert algorithm == expected
    assert run.optimizer == paper.optimizer.model_copy(update={"lr": run.optimizer.lr})
    assert (run.rollout.temperature, run.rollout.top_p, run.rollout.max_tokens) == (1, 1, 20)
    assert {one.student.path for one in simulation.runs.values()} == {
        recover_settings["specialist"]
    }
    assert "CaMOPD, step" in findings.verdict


def test_without_answers_the_specialists_are_the_references(simulate, tmp_path, bpe_tokenizer):
    inputs = make_inputs(tmp_path / "unlabeled", bpe_tokenizer, answers=False)
    simulation, findings = simulate(inputs)
    assert all(arguments.references is not None for arguments in simulation.measured)
    assert "Agreement" in findings.metric
    assert recover_inputs.NO_ANSWERS in findings.caveats


def test_without_a_domain_the_specialist_writes_prompts_and_the_user_is_notified(
    simulate, recover_settings, caplog, capsys
):
    simulation, findings = simulate({"domain": None})
    assert (
        recover_settings["specialist"]
        in (simulation.workspace.root / "configs" / "domain_prompts.yaml")
        .read_text()
        .partition("against")[0]
    )
    assert findings.caveats[0] == recover_inputs.NO_DOMAIN
    assert caplog.messages == [recover_inputs.NO_DOMAIN]
    assert "agreement with the specialist" in "".join(capsys.readouterr())


@pytest.mark.all_rows
def test_a_step_draws_no_more_domain_prompts_than_there_are(simulate, recover_settings, tmp_path):
    rows = Path(recover_settings["domain"]["source"]["path"]).read_text().splitlines(keepends=True)
    (tmp_path / "few.jsonl").write_text("".join(rows[:200]))
    domain = {"source": {"kind": "file", "path": str(tmp_path / "few.jsonl")}}
    cluster = {"nodes": 1, "gpus_per_node": 8}
    simulation, _ = simulate({"domain": domain, "cluster": cluster, "steps": 2})
    run = simulation.runs["conversations"]
    available = len(list(read_pool(run.data.pools["domain"])))
    assert apportion(run.batch.size, run.algorithm.schedule.shares)["domain"] <= available
