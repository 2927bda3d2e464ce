"""The choices of `recover`'s default method, given results that each test dictates."""

import json

import pytest
from scipy import stats

from megadistill.config import RunConfig, load
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.sources import read_pool
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.fitting.calibration import Calibration
from megadistill.launch.layout import layout
from megadistill.pipelines.scorers import kept_interval
from tests.pipelines.simulation import SMALL, make_inputs, returned_path

LOSSY = {"fit-1": (0.68, 0.1), "conversations": (0.68, 0.11), "fit-2": (0.7, 0.08)}
"""Models that are clearly below the limit of 0.97 * 0.8."""


@pytest.fixture
def simulate(simulate_recover):
    return simulate_recover


def questions(file):
    return {json.loads(line)["messages"][-2]["content"] for line in file.read_text().splitlines()}


def test_the_default_fits_then_distills_on_fixed_answers_and_then_on_policy(simulate, capsys):
    simulation, findings = simulate()
    assert simulation.started[-6:] == [
        "fit-1",
        "conversations",
        "measure",
        "distill",
        "validate-distilled",
        "test",
    ]
    assert not any("general_prompts" in name for name in simulation.started)
    (fit,) = simulation.fitted
    short, run = simulation.runs.values()
    assert (short.student.path, short.rollout) == (str(fit.target), None)
    assert run.student.path.endswith("conversations/export")
    assert load(RunConfig, simulation.workspace.root / "configs" / "distill.yaml") == run
    assert returned_path(findings).endswith("distill/export")
    assert findings.tested["average"].path.endswith("average-50")
    assert str(fit.target) in "".join(capsys.readouterr())
    splits = [arguments.split for arguments in simulation.measured]
    assert splits == ["validation"] * 6 + ["test"] * 4


def test_the_work_ends_after_the_short_run_if_nothing_is_left_to_gain(simulate):
    simulation, findings = simulate(results={"conversations": (0.8, 0.05)})
    assert simulation.started[-3:] == ["conversations", "measure", "test"]
    assert returned_path(findings).endswith("conversations/export")


def test_a_second_round_that_adds_no_row_is_no_candidate(simulate):
    simulation, findings = simulate({"method": "fit"}, has_wrong_rows=False)
    assert "fit-2" in simulation.started
    assert "validate-fit-2" not in simulation.started
    assert [one.name for one in findings.candidates if one.kind == "fit"] == ["fit-1"]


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
    pools = [pool for run in simulation.runs.values() for pool in run.data.pools.values()]
    trained = {record.messages[-1]["content"] for pool in pools for record in read_pool(pool)}
    training_rows = questions(simulation.workspace.data / "domain_train.jsonl")
    assert len(held_out) > 100
    assert len(fitted & training_rows) > 100
    assert len(trained & training_rows) > 0.9 * len(training_rows)  # Some are reworded.
    assert not held_out & (fitted | trained)


@pytest.mark.all_rows
def test_the_users_general_prompts_join_the_packaged_ones(simulate, tmp_path):
    file = tmp_path / "general.jsonl"
    file.write_text("".join(json.dumps({"prompt": f"my task {n}"}) + "\n" for n in range(300)))
    simulation, _ = simulate({"general": {"kind": "file", "path": str(file)}})
    pool = simulation.runs["distill"].data.pools["general"]
    prompts = {record.messages[-1]["content"] for record in read_pool(pool)}
    assert 200 < sum(prompt.startswith("my task") for prompt in prompts) < 300 < len(prompts)


@pytest.mark.parametrize("distilled", [(0.8, 0.12), (0.7, 0.01), (0.78, 0.1), (0.8, 0.01, 1, 0.5)])
def test_a_distilled_model_is_kept_only_if_it_is_better(simulate, distilled):
    _, findings = simulate(results={"distill": distilled}, general_pairs=16)
    assert returned_path(findings).endswith("conversations/export")
    assert any("did not rank above" in choice.reason for choice in findings.choices)


def test_method_fit_trains_nothing(simulate):
    simulation, findings = simulate({"method": "fit"})
    assert not simulation.runs
    assert "fit-2" in returned_path(findings)


@pytest.mark.parametrize(
    ("results", "weights", "start"),
    [(LOSSY, [0.3], "0.3"), (LOSSY | {"fit-weight-0.3": (0.73, 0.12)}, [0.3, 0.1], "0.1")],
)
def test_a_fit_below_the_limit_is_repeated_with_a_lower_weight(simulate, results, weights, start):
    simulation, _ = simulate(results=results)
    assert [one.general_weight for one in simulation.fitted[2:]] == weights
    _, again = simulation.runs.values()
    assert (again.student.path, again.rollout) == (str(simulation.fitted[-1].target), None)
    assert again.name == f"conversations-fit-weight-{start}"

    # A higher limit fits and trains nothing else, and loses no candidate.
    lenient, findings = simulate({"max_domain_drop": 0.2}, results=results)
    assert (lenient.fitted, lenient.runs) == (simulation.fitted, simulation.runs)
    assert findings.returned == "recovered"


def test_a_blend_with_the_specialist_is_the_last_resort(simulate):
    names = ("fit-weight-0.3", "conversations-fit", "distill", "blend-15")
    _, findings = simulate(results=LOSSY | dict.fromkeys(names, (0.7, 0.1)))
    assert "blend-40" in returned_path(findings)


def test_nothing_is_returned_if_every_model_is_clearly_below_the_limit(simulate):
    _, findings = simulate(results={"specialist": (0.95, 1.0)})
    assert findings.returned is None
    assert "--max-domain-drop" in findings.verdict


def test_a_model_within_the_noise_of_the_limit_is_returned_with_its_interval(simulate):
    # With 100 rows, a score is uncertain by at least three points.
    names = (
        "fit-1",
        "fit-2",
        "conversations",
        "distill",
        "blend-15",
        "blend-40",
    )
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

    monkeypatch.setattr("megadistill.pipelines.comparison.ifeval_stages", ifeval_stages)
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


def test_a_stricter_limit_adds_fits_and_keeps_the_finished_runs(simulate):
    results = {"fit-1": (0.76, 0.1), "conversations": (0.76, 0.11)}
    simulate(results=results)
    second, _ = simulate({"max_domain_drop": 0.0}, results=results)
    assert second.started == [
        "fit-2",
        "validate-fit-2",
        "conversations-fit-2",
        "validate-conversations-fit-2",
    ]


@pytest.mark.parametrize(("agreement", "fits"), [(0.9, 2), (0.93, 3)])
def test_the_search_stops_unless_the_agreement_with_the_specialist_rises(simulate, agreement, fits):
    agreements = {"fit-1": 0.9, "fit-2": agreement}
    simulation, findings = simulate(results=LOSSY, agreements=agreements)
    assert len(simulation.fitted) == fits
    assert any(choice.value == "Stopped" for choice in findings.choices) == (fits == 2)
    assert "conversations-fit-2" not in simulation.runs


def test_a_distilled_model_below_the_limit_is_blended_although_the_fit_qualifies(simulate):
    results = dict.fromkeys(("conversations", "distill"), (0.74, 0.01)) | {"blend-15": (0.8, 0.03)}
    _, findings = simulate(results=results)
    assert "blend-15" in returned_path(findings)


def test_the_interval_of_the_kept_score_is_the_paired_t_interval():
    specialist = [n % 5 / 4 for n in range(400)]
    scores = [score * (n % 7 != 0) for n, score in enumerate(specialist)]
    low, high = stats.ttest_rel(scores, specialist).confidence_interval()
    assert kept_interval(scores, specialist) == pytest.approx((1 + low / 0.5, 1 + high / 0.5))


@pytest.mark.parametrize("specialist", [(0.0, 1.0), (0.8, 0.001)])
def test_the_work_stops_without_a_skill_to_keep_or_a_loss_to_recover(simulate, specialist):
    simulation, findings = simulate(results={"specialist": specialist})
    assert (len(simulation.fitted), list(simulation.runs)) == (1, ["conversations"])
    assert findings.returned is None


def test_fallbacks_of_the_fit_are_caveats(simulate):
    _, findings = simulate(fallbacks={"no tokens": 12})
    assert any("12 of the weight matrices" in caveat for caveat in findings.caveats)


@pytest.mark.parametrize("minutes", [None, 35])
def test_models_that_cannot_be_merged_are_distilled_instead(simulate, recover_settings, minutes):
    simulation, findings = simulate({"minutes": minutes}, merge_problem="lm_head: is absent")
    assert not simulation.fitted
    assert next(iter(simulation.runs.values())).student.path == recover_settings["specialist"]
    assert any("lm_head" in caveat for caveat in findings.caveats)


def test_method_fit_rejects_a_base_model_of_another_size(simulate, tmp_path, bpe_tokenizer):
    other = make_inputs(tmp_path / "other", bpe_tokenizer, SMALL | {"num_hidden_layers": 20})
    with pytest.raises(ValueError, match=r"cannot be fitted\. The specialist has 134,515,008"):
        simulate({"method": "fit", "base": other["base"]})


def test_a_start_selects_the_method_that_has_one(simulate):
    simulation, _ = simulate({"start": 0.5, "learning_rate": 3e-5})
    assert not simulation.fitted
    assert simulation.runs["round-1"].student.path.endswith("average-50")


def test_the_users_steps_and_rate_apply_to_the_run(simulate):
    simulation, _ = simulate({"steps": 7, "learning_rate": 3e-6, "max_tokens": 20, "minutes": 15})
    run = simulation.runs["distill"]
    assert (run.steps, run.optimizer.lr, run.rollout.max_tokens) == (7, 3e-6, 20)
    assert simulation.runs["conversations"].steps == 7


def test_a_rerun_repeats_the_choices_whatever_the_timings_and_takes_edits(simulate):
    first, _ = simulate({"minutes": 60})
    file = first.workspace.root / "configs" / "conversations.yaml"
    file.write_text(file.read_text().replace("decay: linear", "decay: cosine"))
    second, _ = simulate({"minutes": 60}, slowdown=3)
    assert second.fitted == first.fitted
    assert second.runs["conversations"].steps == first.runs["conversations"].steps
    assert second.runs["conversations"].optimizer.decay == "cosine"


@pytest.mark.parametrize(("nodes", "gpus"), [(1, 1), (4, 8)])
def test_an_8b_model_is_fitted_and_trained_on_its_gpus(simulate, large, nodes, gpus):
    cluster = {"nodes": nodes, "gpus_per_node": gpus, "partition": "big"}
    simulation, _ = simulate(large | {"cluster": cluster, "slurm": True})
    assert {one.gpus for one in simulation.fitted} == {gpus}
    run = simulation.runs["distill"]
    assert (run.student.lora is not None) == (gpus == 1)
    assert len(layout(run, nodes, gpus).nodes) == nodes
