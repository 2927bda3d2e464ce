"""The choices of `recover`'s default method, given results that each test dictates."""

import json

import pytest
from scipy import stats

from megadistill.config import RunConfig, load
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.sources import read_pool
from megadistill.launch.layout import layout
from megadistill.launch.rundir import RunDir
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.pipeline.choosing.scorers import kept_interval
from tests.recipes.pipeline.simulation import SMALL, make_inputs, returned_path


@pytest.fixture
def simulate(simulate_recover):
    return simulate_recover


def questions(file):
    return {json.loads(line)["messages"][-2]["content"] for line in file.read_text().splitlines()}


def test_the_default_fits_trains_once_and_tests_only_the_finalists(simulate, capsys):
    simulation, findings = simulate()
    (fit,) = simulation.fitted
    (run,) = simulation.runs.values()
    assert (run.student.path, run.minutes) == (str(fit.target), None)
    assert load(RunConfig, simulation.workspace.config_file("conversations")) == run
    assert returned_path(findings) == str(RunDir.of(run).best_export(run.steps))
    assert findings.tested["average"].path.endswith("average-50")
    assert str(fit.target) in "".join(capsys.readouterr())
    splits = [one.split for one in simulation.measured if not one.part.index]
    assert splits == ["validation"] * 6 + ["test"] * 4


@pytest.mark.all_rows
def test_no_held_out_row_is_fitted_or_trained_on(simulate, recover_settings):
    simulation, _ = simulate()
    held_out = {
        item.text
        for arguments in simulation.measured
        for item in (*arguments.domain.items(), *arguments.general.items())
    }
    tokenizer = load_tokenizer(recover_settings["specialist"])
    calibration = Calibration.read(simulation.fitted[0].calibration.path)
    fitted = {
        tokenizer.decode(row.token_ids).rpartition("<|user|>")[2].partition("<|end|>")[0].strip()
        for teacher in calibration.teachers
        for row in (*teacher.rows, *teacher.unanswered, *teacher.spare)
    }
    run = simulation.runs["conversations"]
    pools = [run.data.pools[branch.pool] for branch in run.algorithm.branches.values()]
    trained = {record.messages[-1]["content"] for pool in pools for record in read_pool(pool)}
    training_rows = questions(simulation.workspace.data / "domain_train.jsonl")
    assert len(held_out) > 100
    assert len(fitted & training_rows) > 100
    assert len(trained & training_rows) > 0.5 * len(training_rows)  # Some are reworded.
    assert not held_out & (fitted | trained)

    # The run chooses its steps on validation rows.
    heldout = {
        record.messages[-1]["content"] for record in read_pool(run.data.pools["domain_heldout"])
    }
    validated, tested = (
        {item.text for item in simulation.measured[n].domain.items()} for n in (0, -1)
    )
    assert heldout & validated
    assert not tested & (heldout | validated)


@pytest.mark.all_rows
def test_the_users_general_prompts_join_the_packaged_ones(simulate, tmp_path):
    file = tmp_path / "general.jsonl"
    file.write_text("".join(json.dumps({"prompt": f"my task {n}"}) + "\n" for n in range(300)))
    simulation, _ = simulate({"steps": 30, "general": {"kind": "file", "path": str(file)}})
    pool = simulation.runs["conversations"].data.pools["general"]
    prompts = {record.messages[-1]["content"] for record in read_pool(pool)}
    assert 0 < sum("my task" in prompt for prompt in prompts) < len(prompts)


@pytest.mark.parametrize(
    "options", [{"results": {"conversations": (0.8, 0.01, 1, 0)}}, {"losses": (1.0, 1.2, 1.1)}]
)
def test_the_fit_is_returned_if_the_run_is_rejected_or_never_improves(simulate, options):
    simulation, findings = simulate(general_pairs=16, **options)
    assert returned_path(findings) == str(simulation.fitted[0].target)


def test_method_fit_trains_nothing(simulate):
    simulation, findings = simulate({"method": "fit"})
    assert not simulation.runs
    assert returned_path(findings) == str(simulation.fitted[0].target)


def test_a_looser_limit_accepts_a_rejected_model_and_trains_nothing(simulate):
    results = {"specialist": (0.9, 1.0)}
    _, strict = simulate(results=results)
    assert (strict.returned, strict.closest) == (None, "recovered")
    assert "--max-domain-drop" in strict.verdict
    simulation, lenient = simulate({"max_domain_drop": 0.15}, results=results)
    assert simulation.started == []
    assert returned_path(lenient) == strict.tested["recovered"].path


def test_a_model_within_the_noise_of_the_limit_is_returned_with_its_interval(simulate):
    # With 100 rows, a score is uncertain by at least three points.
    names = ("fit", "conversations")
    simulation, findings = simulate(results=dict.fromkeys(names, (0.76, 0.1)))
    assert findings.returned == "recovered"
    assert len(simulation.fitted) == 1
    (warning,) = findings.warnings
    assert "73.0% to 79.0%" in warning
    assert "misses the limit of 77.6%" in findings.verdict


def test_probes_and_ifeval_measure_the_returned_model_by_default(simulate, monkeypatch):
    evaluated = {}

    def ifeval_stages(workspace, systems, *, limit, **_):
        evaluated.update({key: (system.path, limit) for key, system in systems.items()})
        return [], lambda: None

    monkeypatch.setattr(
        "megadistill.recipes.pipeline.choosing.comparison.ifeval_stages", ifeval_stages
    )
    defaults = {key: RecoverConfig.model_fields[key].default for key in ("probes", "ifeval")}
    simulation, findings = simulate(defaults, abilities={"format": (1, 0, 1)}, is_noisy=True)
    assert (findings.returned, findings.failures) == ("recovered", ())
    assert findings.abilities.prompted == ("format",)
    assert simulation.probed[-1].model.path == returned_path(findings)
    assert evaluated["recovered"] == (returned_path(findings), 64)


def test_a_small_file_gives_more_validation_rows_to_a_fit_than_to_training(simulate, tmp_path):
    def validation_rows(method):
        simulation, _ = simulate({"method": method, "output": str(tmp_path / method / "out")})
        return simulation.measured[0].domain.count

    assert validation_rows("fit") >= 100 > validation_rows("camopd")


def test_the_interval_of_the_kept_score_is_the_paired_t_interval():
    specialist = [n % 5 / 4 for n in range(400)]
    scores = [score * (n % 7 != 0) for n, score in enumerate(specialist)]
    low, high = stats.ttest_rel(scores, specialist).confidence_interval()
    assert kept_interval(scores, specialist) == pytest.approx((1 + low / 0.5, 1 + high / 0.5))


def test_fallbacks_of_the_fit_are_caveats(simulate):
    _, findings = simulate(fallbacks={"no tokens": 12})
    assert any("12 of the weight matrices" in caveat for caveat in findings.caveats)


@pytest.mark.parametrize("minutes", [None, 120])
def test_models_that_cannot_be_merged_are_distilled_instead(simulate, recover_settings, minutes):
    simulation, findings = simulate({"minutes": minutes}, merge_problem="lm_head: is absent")
    assert not simulation.fitted
    assert next(iter(simulation.runs.values())).student.path == recover_settings["specialist"]
    assert any("lm_head" in caveat for caveat in findings.caveats)


def test_only_method_fit_rejects_a_base_model_of_another_size(simulate, tmp_path, bpe_tokenizer):
    other = make_inputs(tmp_path / "other", bpe_tokenizer, SMALL | {"num_hidden_layers": 20})
    with pytest.raises(ValueError, match=r"cannot be fitted\. The specialist has 134,515,008"):
        simulate({"method": "fit", "base": other["base"]})
    simulation, findings = simulate({"minutes": 15, "base": other["base"]})
    assert (simulation.fitted, findings.returned) == ([], "recovered")
    assert any("134,515,008" in caveat for caveat in findings.caveats)


def test_the_users_steps_and_rate_apply_to_the_run(simulate):
    simulation, _ = simulate({"steps": 7, "learning_rate": 3e-6, "minutes": 15})
    run = simulation.runs["conversations"]
    assert (run.steps, run.optimizer.lr, run.minutes) == (7, 3e-6, None)
    assert run.evaluate.best.patience is None


@pytest.mark.parametrize(("nodes", "gpus"), [(1, 1), (1, 4), (4, 8)])
def test_an_8b_model_is_fitted_and_trained_on_all_its_gpus(simulate, large, nodes, gpus):
    cluster = {"nodes": nodes, "gpus_per_node": gpus, "partition": "big"}
    simulation, _ = simulate(large | {"cluster": cluster, "slurm": True})
    assert {one.gpus for one in simulation.fitted} == {gpus}
    run = simulation.runs["conversations"]
    assert (run.student.lora is not None) == (gpus == 1)
    assert (run.cluster.partition, run.precision, run.on_gpu) == ("big", "bf16", True)
    assert 1e-6 < run.optimizer.lr / (10 if gpus == 1 else 1) < 1e-5
    placed = layout(run, nodes, gpus).nodes
    used = {(node.node, gpu) for node in placed for role in node.roles for gpu in role.gpus}
    assert used == {(node, gpu) for node in range(nodes) for gpu in range(gpus)}


def test_a_test_file_that_is_too_small_to_validate_on_stops_the_recovery(
    simulate_recover, recover_settings, tmp_path
):
    file = tmp_path / "unseen.jsonl"
    file.write_text("".join(f'{{"prompt": "new {n}", "answer": "label_{n}"}}\n' for n in range(7)))
    domain = recover_settings["domain"] | {"test": {"kind": "file", "path": str(file)}}
    with pytest.raises(ValueError, match=r"--domain-test: .* 8 "):
        simulate_recover({"domain": domain})
