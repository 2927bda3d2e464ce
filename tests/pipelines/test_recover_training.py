"""The choices of the methods of `recover` that only train, given results that each test dictates."""

import json
from pathlib import Path

import pytest

from megadistill.config import RunConfig, load
from megadistill.config.distillation import apportion
from megadistill.data.sources import read_pool
from megadistill.data.split import record_key
from megadistill.launch.layout import layout
from megadistill.pipelines.budget import DELIVERY_S
from megadistill.pipelines.recover import prompts as recover_inputs
from tests.pipelines.simulation import RESULTS, make_inputs, returned_path


@pytest.fixture
def simulate(simulate_recover):
    def simulate(settings=(), **options):
        return simulate_recover({"method": "average"} | dict(settings), **options)

    return simulate


def test_method_average_distills_from_an_average_and_returns_the_best_round(simulate):
    simulation, findings = simulate(results={"trial-9.8e-05": (0.75, 0.15)})
    runs = simulation.runs
    assert [run.student.path.split("/out/")[1] for run in runs.values()] == [
        "models/average-75",
        "models/average-75",
        "runs/trial-9.8e-05/export",
        "runs/round-1/export",
    ]
    assert runs["round-2"].optimizer.lr == 9.8e-5
    assert runs["round-2"].algorithm.loss.kind == "jsd"
    assert returned_path(findings).endswith("round-2/export")
    assert findings.tested["average"].path.endswith("average-75")
    assert findings.min_domain_score == pytest.approx(0.97 * 0.8)

    for name, run in runs.items():
        assert load(RunConfig, simulation.workspace.root / "configs" / f"{name}.yaml") == run

    # Only the four final models meet the test rows, after the last validation.
    splits = [arguments.split for arguments in simulation.measured]
    assert splits == ["validation"] * (len(splits) - 4) + ["test"] * 4
    trained = {record_key(r) for r in read_pool(runs["round-1"].data.pools["domain"], "pool")}
    validated, tested = (
        {item.text for item in arguments.domain.items()}
        for arguments in simulation.measured[::-4][:2]
    )
    data = simulation.workspace.data / "domain_train.jsonl"
    questions = {
        json.loads(line)["messages"][0]["content"] for line in data.read_text().splitlines()
    }
    assert len(trained) == len(questions) > 800
    assert validated
    assert tested
    assert not (validated & tested)
    assert not (questions & (validated | tested))


@pytest.mark.parametrize(
    ("scores", "start"),
    [
        ({"average-75": 0.66}, "average-90"),  # 82% of the specialist's score
        ({"base": 0.7, "average-25": 0.75, "average-50": 0.77}, "average-50"),  # 50% and 70% gain
    ],
)
def test_the_start_has_most_of_the_specialists_score_and_of_its_gain(simulate, scores, start):
    results = {name: (score, RESULTS[name][1]) for name, score in scores.items()}
    simulation, _ = simulate({"learning_rate": 3e-5}, results=results)
    assert simulation.runs["round-1"].student.path.endswith(start)


def test_an_earlier_round_is_returned_if_the_last_loses_the_domain(simulate):
    simulation, findings = simulate(results={"round-2": (0.0, 0.01)})
    assert "Blending with the specialist" in simulation.titles
    assert returned_path(findings).endswith("round-1/export")


def test_a_round_near_the_limit_is_followed_by_a_repair_and_one_below_it_by_a_blend(simulate):
    results = {"round-1": (0.78, 0.5), "round-2": (0.74, 0.08)}
    simulation, findings = simulate(results=results)
    first, second = (simulation.runs[f"round-{number}"] for number in (1, 2))
    assert second.algorithm.branches["domain"].scale == 4
    assert second.algorithm.schedule.shares["domain"] > first.batch.size
    assert second.optimizer.lr == first.optimizer.lr / 2
    assert "blend-15" in returned_path(findings)

    # A higher limit accepts the same round, and trains nothing else.
    lenient, findings = simulate({"max_domain_drop": 0.1}, results=results)
    assert lenient.runs == simulation.runs
    assert returned_path(findings).endswith("round-2/export")


def test_a_weight_average_that_wins_is_returned_and_named(simulate):
    _, findings = simulate(results={"average-25": (0.8, 0.05)})
    assert findings.returned == "average"
    assert returned_path(findings).endswith("average-25")
    assert "25%" in findings.verdict


def test_a_model_that_stops_ending_its_answers_is_not_returned(simulate):
    _, findings = simulate(results={"round-2": (0.8, 0.01, 0.3)})
    assert returned_path(findings).endswith("round-1/export")
    assert "30.0%" in next(c.rejection for c in findings.candidates if "round-2" in c.name)


def test_a_model_that_still_answers_general_prompts_with_labels_is_not_returned(simulate):
    results = dict.fromkeys(("average-75", "average-90", "blend-40"), (0.8, 0.4, 1, 0))
    results |= {"round-1": (0.7, 0.12), "round-2": (0.72, 0.08), "blend-15": (0.74, 0.2)}
    _, findings = simulate(results=results, general_pairs=16)
    assert findings.returned is None
    assert "blend-15" in findings.tested["recovered"].path


def test_nothing_is_returned_if_every_model_loses_too_much(simulate):
    _, findings = simulate(results={"specialist": (0.9, 1.0)})
    assert findings.returned is None
    assert "--max-domain-drop" in findings.verdict
    assert set(findings.tested) == {"base", "specialist", "average", "recovered"}


def test_a_higher_limit_is_not_suggested_if_no_model_would_qualify_with_it(simulate):
    names = RESULTS.keys() - {"base", "specialist"}
    _, findings = simulate(results=dict.fromkeys(names, (0.7, 0.4, 1, 0)), general_pairs=16)
    assert findings.returned is None
    assert "--minutes" in findings.verdict
    assert "--max-domain-drop" not in findings.verdict


def test_a_user_supplied_limit_is_respected(simulate):
    _, findings = simulate({"max_domain_drop": 0.15}, results={"specialist": (0.9, 1.0)})
    assert returned_path(findings).endswith("round-2/export")


@pytest.mark.parametrize("specialist", [(0.0, 1.0), (0.8, 0.001)])
def test_nothing_is_trained_without_a_skill_to_keep_or_a_loss_to_recover(simulate, specialist):
    simulation, findings = simulate(results={"specialist": specialist})
    assert not simulation.runs
    assert findings.returned is None


def test_a_trial_that_keeps_the_domain_beats_one_that_regains_a_little_more(simulate):
    results = {"trial-4.9e-05": (0.75, 0.4), "trial-9.8e-05": (0.7, 0.3)}
    simulation, _ = simulate(results=results)
    assert simulation.runs["round-1"].optimizer.lr == 4.9e-5


def test_harmful_trials_are_discarded_for_a_lower_rate(simulate):
    simulation, _ = simulate(results={"trial": (0.0, 2.0)})
    first, _, round_1, _ = simulation.runs.values()
    assert round_1.student.path == first.student.path
    assert round_1.optimizer.lr == first.optimizer.lr / 2


def test_models_that_cannot_be_averaged_start_from_the_specialist(simulate, recover_settings):
    simulation, findings = simulate({"learning_rate": 3e-5}, merge_problem="lm_head: is absent")
    assert simulation.runs["round-1"].student.path == recover_settings["specialist"]
    assert simulation.runs["round-1"].optimizer.lr == 3e-5
    assert "average" not in findings.tested
    assert any("lm_head" in caveat for caveat in findings.caveats)


def test_method_camopd_has_the_algorithm_and_optimizer_of_the_papers_recipe(
    simulate, recover_settings
):
    simulation, findings = simulate({"method": "camopd"})
    paper = load(RunConfig, "configs/camopd/medical.yaml")
    run = simulation.runs["round-1"]
    expected = paper.algorithm.model_dump()
    expected["domain"]["pool"] = "domain"
    assert run.algorithm.model_dump() == expected
    assert run.optimizer == paper.optimizer.model_copy(update={"lr": run.optimizer.lr})
    assert (run.rollout.temperature, run.rollout.top_p) == (1, 1)
    assert {one.student.path for one in simulation.runs.values()} == {
        recover_settings["specialist"]
    }
    assert sum(one.kind == "checkpoint" for one in findings.candidates) >= 3


@pytest.mark.parametrize(("minutes", "slowdown"), [(22, 1), (30, 1.3), (65, 0.7), (240, 1)])
def test_the_work_fills_the_budget_on_faster_and_slower_machines(simulate, minutes, slowdown):
    _, findings = simulate({"minutes": minutes}, slowdown=slowdown)
    assert 0.88 * minutes < findings.minutes + slowdown * DELIVERY_S / 60 <= 1.01 * minutes


def test_a_budget_that_is_too_short_gets_the_smallest_plan_and_a_warning(simulate, caplog):
    simulation, findings = simulate({"minutes": 1})
    assert [run.steps for run in simulation.runs.values()] == [6]  # An eighth of the default.
    assert "--minutes 1 " in caplog.text
    assert any("too short" in caveat for caveat in findings.caveats)


def test_a_rerun_repeats_the_choices_whatever_the_timings_and_takes_edits(simulate):
    first, _ = simulate({"minutes": 40})
    file = first.workspace.root / "configs" / "round-2.yaml"
    file.write_text(file.read_text().replace("decay: linear", "decay: cosine"))
    second, _ = simulate({"minutes": 40}, slowdown=2)
    assert second.runs.pop("round-2").optimizer.decay == "cosine"
    assert second.runs.items() <= first.runs.items()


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


@pytest.mark.parametrize(("nodes", "gpus"), [(1, 1), (1, 4), (4, 8)])
def test_an_8b_model_gets_a_layout_for_its_gpus(simulate, large, nodes, gpus):
    cluster = {"nodes": nodes, "gpus_per_node": gpus, "partition": "big"}
    simulation, _ = simulate(large | {"cluster": cluster, "slurm": True})
    run = simulation.runs["round-1"]
    assert (run.cluster.partition, run.precision, run.on_gpu) == ("big", "bf16", True)
    assert (run.student.lora is not None) == (gpus == 1)
    assert 1e-6 < run.optimizer.lr / (10 if gpus == 1 else 1) < 1e-5
    plan = layout(run, nodes, gpus)
    assert {
        (node.node, gpu) for node in plan.nodes for role in node.roles for gpu in role.gpus
    } == {(node, gpu) for node in range(nodes) for gpu in range(gpus)}


def test_a_step_draws_no_more_domain_prompts_than_there_are(simulate, recover_settings, tmp_path):
    rows = Path(recover_settings["domain"]["source"]["path"]).read_text().splitlines(keepends=True)
    (tmp_path / "few.jsonl").write_text("".join(rows[:200]))
    domain = {"source": {"kind": "file", "path": str(tmp_path / "few.jsonl")}}
    cluster = {"nodes": 1, "gpus_per_node": 8}
    simulation, _ = simulate({"domain": domain, "cluster": cluster})
    run = simulation.runs["round-1"]
    available = len(list(read_pool(run.data.pools["domain"])))
    assert apportion(run.batch.size, run.algorithm.schedule.shares)["domain"] == available < 200
