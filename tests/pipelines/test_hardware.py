"""`recover` plans for the hardware that it has, also after a change, and minds its disk space."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import psutil
import pytest

from megadistill import preflight
from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.fitting.calibration import Calibration
from megadistill.launch.layout import layout
from megadistill.launch.workflow.run_stage import Gang
from megadistill.pipelines import machine, replanning
from megadistill.pipelines.budget import TimedPlan
from megadistill.pipelines.fits import PACKAGED_ROWS, Fits, fit_host_bytes, fit_tokens
from megadistill.pipelines.machine import spec_of
from megadistill.pipelines.pruning import is_deleted
from megadistill.pipelines.workspace import Workspace
from megadistill.planning.host import node_memory
from megadistill.planning.plan import make_job
from megadistill.planning.suggest import problems
from tests.compat.support import run_cli
from tests.fitting.chat_models import packaged_rows
from tests.pipelines.simulation import (
    LARGE,
    SMALL,
    TWO_CORES,
    StoppedError,
    make_inputs,
    on,
    returned_path,
)
from tests.specialists import edit_json

WEIGHTS_8B = 2 * 8_030_261_248


def interrupt(simulate, settings, stop, **options):
    with pytest.raises(StoppedError):
        simulate(settings, stop=stop, **options)


def with_memory(settings, **request):
    return settings | {"cluster": settings["cluster"] | request}


def has_weights(path):
    return Path(path, "model.safetensors").exists()


@pytest.mark.parametrize(("gpus", "gigabytes"), [(1, 24), (1, 40), (2, 48), (8, 24), (1, 80)])
def test_engines_and_the_run_fit_on_the_card(simulate_recover, large, gpus, gigabytes):
    simulation, findings = simulate_recover(large | on(1, gpus, gigabytes))
    assert findings.returned == "recovered"
    for arguments in simulation.measured:
        served = arguments.model.served
        cache = served.max_model_len * 32 * 2 * 8 * 128 * 2
        assert served.engine.tp <= gpus
        assert (
            WEIGHTS_8B + cache < served.engine.tp * served.engine.memory_fraction * gigabytes * 1e9
        )
    assert ("distill" in simulation.runs) == (gpus * gigabytes >= 80)
    for run in simulation.runs.values():
        job = make_job(run, prompt_tokens=50, response_tokens=300)
        assert (job.hardware.memory, problems(job)) == (gigabytes * 1e9, [])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (on(4, 1, 16), r"15 GiB of weights .* 1 x GPU \(16 GB\)"),
        (on(1, 1, 24) | {"method": "camopd"}, "Training does not fit .* 24 GB"),
        ({"cluster": {"gpus_per_node": 8, "gpu_type": "v100"}, "slurm": True}, "v100 has no bf16"),
        (
            with_memory(on(1, 8), exclusive=False, memory_per_gpu_gib=2),
            r"fit needs .* 16 GiB.*cluster\.memory_per_gpu_gib",
        ),
        (
            with_memory(on(1, 1), memory_gib=16) | {"method": "camopd"},
            r"Training does not fit .* 16 GiB.*cluster\.memory_gib",
        ),
        ({}, "30 GiB in fp32"),
    ],
)
def test_a_plan_that_cannot_fit_is_rejected_before_the_first_job(
    simulate_recover, large, settings, message
):
    started = []
    without_domain = {"domain": None}  # Its prompts would be sampled first.
    with pytest.raises(ValueError, match=message):
        simulate_recover(large | without_domain | settings, on_stage=started.append)
    assert started == []


def test_layouts_fit_in_the_requested_host_memory_and_follow_a_change_of_it(
    simulate_recover, large
):
    def host_gib(run):
        return node_memory(make_job(run, prompt_tokens=50, response_tokens=300)) / 2**30

    runs = []
    shared = with_memory(on(2, 8), exclusive=False, memory_per_gpu_gib=25)
    interrupt(simulate_recover, large | shared, "distill", on_stage=runs.append)
    runs = [stage.config for stage in runs if isinstance(stage, Gang)]
    assert [host_gib(run) <= 200 for run in runs] == [True, True]
    simulation, _ = simulate_recover(large | on(2, 8))
    assert simulation.started[0] == "distill"
    assert host_gib(simulation.runs["distill"]) > 200


def test_a_local_run_is_left_out_if_the_host_has_no_memory_for_it(
    simulate_recover, large, monkeypatch
):
    memory = psutil.virtual_memory()._replace(total=36 * 2**30)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: memory)
    simulation, findings = simulate_recover(large | {"cluster": {"gpus_per_node": 1}})
    assert "distill" not in simulation.runs
    assert any("host memory" in choice.reason for choice in findings.choices)


def test_a_local_fit_stays_within_the_memory_of_its_cgroup(large, monkeypatch):
    config = parse(RecoverConfig, large | {"cluster": {"gpus_per_node": 1}, "output": "unused"})
    node = machine.Machine.of(config, config.base, machine.detect_hardware(config, config.base))
    limit = 96 * 2**30
    assert fit_host_bytes(node, fit_tokens(node, effort=1.0)) > limit
    monkeypatch.setattr("megadistill.fitting.scratch._cgroup_limits", lambda: [limit])
    assert fit_host_bytes(node, fit_tokens(node, effort=1.0)) < limit


def test_a_cpu_job_plans_with_the_memory_that_it_requests(recover_settings):
    cluster = {"exclusive": False, "cpus_per_node": 4, "memory_per_cpu_gib": 3}
    settings = {"cluster": cluster, "slurm": True, "output": "unused"}
    config = parse(RecoverConfig, recover_settings | settings)
    with mock.patch.object(machine, "measured_cpu", return_value=TWO_CORES):
        assert machine.detect_hardware(config, config.base).hardware.memory == 12 * 2**30


@pytest.mark.parametrize(("separate_jobs", "holds"), [(False, True), (True, False)])
def test_a_job_with_one_gpu_has_only_its_share_of_memory_for_two_models(
    large, separate_jobs, holds
):
    request = {"exclusive": False, "memory_per_gpu_gib": 32, "separate_jobs": separate_jobs}
    config = parse(RecoverConfig, large | with_memory(on(1, 8), **request) | {"output": "unused"})
    node = machine.Machine.of(config, config.base, machine.detect_hardware(config, config.base))
    assert node.holds_two_models == holds


def test_work_of_an_earlier_release_with_a_memory_request_has_not_moved(large, tmp_path):
    settings = with_memory(on(1, 8), memory_gib=200) | {"output": str(tmp_path)}
    config = parse(RecoverConfig, large | settings)
    workspace = Workspace(config)
    workspace.store("fit-plan", TimedPlan())
    workspace.store("sites", replanning.Sites(("8 x GPU (80 GB)",)))
    replanning.current_machine(
        workspace, config.base, lambda: machine.detect_hardware(config, config.base)
    )
    assert not replanning.needs_plan(workspace)


def test_an_assumed_memory_is_stated(simulate_recover, caplog):
    simulate_recover({"cluster": {"gpus_per_node": 1, "gpu_type": "a100"}, "slurm": True})
    assert "assumes 40 GB" in caplog.text


@pytest.mark.parametrize("method", ["auto", "average"])
def test_more_gpus_are_used_for_the_remaining_work(simulate_recover, large, method):
    settings = large | {"method": method}
    stop = "fit-1" if method == "auto" else "measure"
    interrupt(simulate_recover, settings | on(1, 1), stop)
    simulation, findings = simulate_recover(settings | on(2, 8))
    assert simulation.started[0] == stop
    for run in simulation.runs.values():
        assert run.student.lora is None
        assert run.optimizer.lr < 1e-5
        assert len(layout(run, 2, 8).nodes) == run.cluster.nodes == 2
    assert any("and then on 2 nodes" in caveat for caveat in findings.caveats)


def test_a_rate_that_was_chosen_for_adapters_is_lowered_for_all_weights(simulate_recover, large):
    settings = large | {"method": "average"}
    interrupt(simulate_recover, settings | on(1, 1), "round-1")
    simulation, _ = simulate_recover(settings | on(2, 8))
    trials = [run for name, run in simulation.runs.items() if name.startswith("trial")]
    assert simulation.started[0] == "round-1"
    assert all(run.student.lora is not None for run in trials)
    for name in ("round-1", "round-2"):
        assert simulation.runs[name].student.lora is None
        assert simulation.runs[name].optimizer.lr <= max(run.optimizer.lr for run in trials) / 9


@pytest.mark.parametrize(("stop", "precision"), [("fit-1", "bf16"), ("distill", "fp32")])
def test_work_that_began_on_cpus_trains_as_on_gpus(simulate_recover, stop, precision):
    interrupt(simulate_recover, {}, stop)
    simulation, _ = simulate_recover(on(1, 8))
    run = simulation.runs["distill"]
    assert (run.device, run.precision, run.cluster.gpus_per_node) == ("cuda", "bf16", 8)
    assert (run.rollout.max_tokens, run.steps) == (1024, 120)
    # Once models have been measured, later ones are measured alike, and nothing is repeated.
    assert {one.model.served.precision for one in simulation.measured} == {precision}
    assert simulation.started[0] == ("lengths" if precision == "bf16" else "distill")
    calibration = Calibration.read(simulation.fitted[0].calibration.path)
    assert calibration.answer_tokens == (1024 if precision == "bf16" else 64)


def test_a_begun_run_continues_in_a_new_layout_with_the_users_edits(
    simulate_recover, large, tmp_path
):
    interrupt(simulate_recover, large | on(1, 8), "distill")
    file = tmp_path / "out" / "configs" / "distill.yaml"
    file.write_text(file.read_text().replace("every: 10", "every: 5  # mine"))
    simulation, _ = simulate_recover(large | on(4, 8))
    run = simulation.runs["distill"]
    assert (run.cluster.nodes, run.checkpoint.every) == (4, 5)
    assert len(layout(run, 4, 8).nodes) == 4
    assert "# mine" in file.read_text()
    assert (tmp_path / "out" / "runs" / "distill" / "metrics.jsonl").exists()


def test_a_begun_run_that_needs_other_settings_is_kept_and_starts_again(
    simulate_recover, large, tmp_path
):
    interrupt(simulate_recover, large | on(1, 8), "distill")
    simulation, _ = simulate_recover(large | on(1, 1))
    assert simulation.runs["distill"].student.lora is not None
    assert (tmp_path / "out" / "runs" / "distill.earlier-1" / "metrics.jsonl").exists()


def test_finished_work_is_not_repeated_on_other_hardware(simulate_recover):
    first, findings = simulate_recover(on(1, 8))
    config = first.workspace.config_file("distill").read_text()
    second, again = simulate_recover()
    assert second.started == []
    assert any(choice.setting == "General prompts" for choice in again.choices)
    assert first.workspace.config_file("distill").read_text() == config
    assert returned_path(again) == returned_path(findings)


def test_a_trial_that_wins_when_it_is_redone_is_the_one_that_is_used(simulate_recover):
    first, _ = simulate_recover({"method": "average"})
    low, high = sorted((name for name in first.runs if "trial" in name), key=lambda n: float(n[6:]))
    loser = high if low in first.runs["round-1"].student.path else low
    for name in (loser, "round-1", "round-2"):
        shutil.rmtree(first.workspace.runs / name)
    second, _ = simulate_recover({"method": "average"}, results={loser: (0.78, 0.15)})
    assert loser in second.runs["round-1"].student.path
    assert second.runs["round-1"].optimizer.lr == second.runs[loser].optimizer.lr


@pytest.mark.parametrize("method", ["auto", "average", "camopd"])
def test_no_run_is_rejected_with_the_disk_space_that_was_asked_for(
    simulate_recover, large, tmp_path, monkeypatch, method
):
    root = tmp_path / "out"
    disk = SimpleNamespace(size=0)

    def usage(_):
        models = len(list(root.rglob("model.safetensors")))
        return SimpleNamespace(free=disk.size - models * WEIGHTS_8B)

    def check(stage):
        assert usage(root).free >= WEIGHTS_8B
        if isinstance(stage, Gang):
            specs = {"student": spec_of(large["base"])}
            assert preflight._disk_problems(specs, stage.config) == []
            spare.append(usage(root).free)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    settings = large | on(1, 8) | {"method": method}
    with pytest.raises(ValueError, match="--output") as error:
        simulate_recover(settings)
    disk.size = (float(re.search(r"up to ([\d.]+) GiB", str(error.value))[1]) + 0.1) * 2**30
    spare = []
    # Each fit keeps more of the domain and regains less than the last, so none can be deleted.
    results = {"fit-1": (0.6, 0.01), "fit-2": (0.62, 0.1), "fit-weight-0.3": (0.64, 0.2)}
    results |= {"fit-weight-0.1": (0.8, 0.6), "conversations": (0.595, 0.001)}
    results["conversations-fit"] = (0.79, 0.4)
    simulate_recover(settings, results=results, on_stage=check)
    if method == "auto":  # The check also allows for two exports of mixed use and thinking.
        assert min(spare) == pytest.approx((28 + 8 + 4) * WEIGHTS_8B / 2, rel=0.001)


def test_a_beaten_fit_is_deleted_and_a_rerun_measures_nothing_again(simulate_recover):
    simulation, findings = simulate_recover({"method": "fit"})
    first, second = (one.target for one in simulation.fitted)
    assert (has_weights(first), has_weights(second)) == (False, True)
    assert all(has_weights(one.path) for one in findings.tested.values())
    for limit in (0.0, 0.5):
        rerun, again = simulate_recover({"method": "fit", "max_domain_drop": limit})
        assert (rerun.started, again.tested) == ([], findings.tested)


def test_a_model_that_wins_under_another_limit_is_kept(simulate_recover):
    results = {"fit-1": (0.7, 0.001), "fit-2": (0.8, 0.3)}
    simulate_recover({"method": "fit"}, results=results)
    _, findings = simulate_recover({"method": "fit", "max_domain_drop": 0.2}, results=results)
    assert "fit-1" in returned_path(findings)
    assert has_weights(returned_path(findings))


def test_beaten_averages_and_trials_are_deleted(simulate_recover):
    simulation, findings = simulate_recover({"method": "average"})
    kept = {one.name for one in findings.candidates if has_weights(one.path)}
    starts = {run.student.path for run in simulation.runs.values()}
    assert all(map(has_weights, [*starts, *(one.path for one in findings.tested.values())]))
    assert sum(name.startswith("trial") for name in kept) == 1
    assert not {"average-25", "average-50"} & kept


@pytest.mark.parametrize("name", ["model.safetensors", "model-mine.safetensors", "notes.txt"])
def test_nothing_that_the_user_put_into_a_beaten_model_is_deleted(simulate_recover, tmp_path, name):
    def write(stage):
        if stage.name == "fit-2":
            (first,) = tmp_path.glob("out/models/fit-1-*")
            (first / name).write_text("the user's")

    simulation, _ = simulate_recover({"method": "fit"}, on_stage=write)
    assert (simulation.fitted[0].target / name).read_text() == "the user's"
    assert has_weights(simulation.fitted[0].target)


@pytest.mark.parametrize("method", ["auto", "average"])
def test_a_deleted_model_whose_measurement_is_gone_is_left_out(simulate_recover, method):
    results = {"distill": (0.78, 0.2)}
    first, findings = simulate_recover({"method": method}, results=results)
    for pattern in ("stages/measure", "stages/validate-*"):
        for folder in first.workspace.root.glob(pattern):
            shutil.rmtree(folder)
    _, again = simulate_recover({"method": method}, results=results)
    assert again.tested == findings.tested
    assert len(again.candidates) < len(findings.candidates)


def test_a_deleted_model_that_is_trained_again_counts_with_other_file_names(simulate_recover):
    simulation, _ = simulate_recover(results={"distill": (0.7, 0.5)})
    export = simulation.workspace.runs / "distill" / "export"
    assert is_deleted(simulation.workspace, str(export))
    for number in (1, 2):
        (export / f"model-0000{number}-of-00002.safetensors").write_text("in fp32")
    assert not is_deleted(simulation.workspace, str(export))


def test_a_dry_run_prints_the_plan_and_writes_nothing(large, tmp_path, capsys):
    command = (
        f"recover {large['specialist']} --base {large['base']} --output {tmp_path / 'out'} "
        f"--domain {large['domain']['source']['path']} --nodes 1 --dry-run thought_tokens=4000"
    )
    assert run_cli(f"{command} --gpus 8 cluster.gpu_type=h100") == 0
    text = capsys.readouterr().out
    assert "8 x h100 (80 GB)" in text
    assert re.search(r"(?s)writes [\d,]+ general prompts.*\n  prompts +\d", text)
    assert re.search(r"(?s)probed with 240 items.*\n  diagnose +\d", text)
    command += " probes=0"
    assert re.search(
        r"(?s)room for 4,000.*all weights.*train .*total.*host memory, training.*disk, at most +40\d\.",
        text,
    )
    assert run_cli(f"{command} --gpus 1 cluster.gpu_memory_gb=24") == 0
    assert "Nothing is trained, for lack of memory" in capsys.readouterr().out
    assert re.search(r"Metric: Exact match.*\n.*\n  user: '.+'\n  assistant: '.+'", text)
    with mock.patch.object(shutil, "disk_usage", return_value=SimpleNamespace(free=2**30)):
        assert run_cli(f"{command} --gpus 1 cluster.gpu_memory_gb=24 --minutes 5") == 0
    assert re.search(r"(?s)--minutes 5 is too short.*1\.0 GiB are free", capsys.readouterr().out)
    assert not (tmp_path / "out").exists()


def test_the_advice_on_too_little_host_memory_works(simulate_recover, large):
    settings = large | on(1, 1, 24)
    settings["cluster"]["memory_gib"] = 24
    settings["cluster"]["environment"] = {"MEGADISTILL_FIT_MEMORY_GIB": "24"}
    with pytest.raises(ValueError, match=r"host memory.*--minutes"):
        simulate_recover(settings)
    _, findings = simulate_recover(settings | {"minutes": 5})
    assert findings.returned == "recovered"


def test_a_fit_that_exceeds_the_host_memory_is_planned_with_scratch_space(large, tmp_path, capsys):
    command = f"recover {large['specialist']} --base {large['base']} --output {tmp_path / 'out'}"
    command += f" --domain {large['domain']['source']['path']} --method fit --adapter-rank 64"
    assert run_cli(f"{command} --nodes 1 --gpus 1 cluster.memory_gib=32 probes=0 --dry-run") == 0
    figures = dict(re.findall(r"^  (.+?)  +(\S+)$", capsys.readouterr().out, re.MULTILINE))
    assert 16 < float(figures["host memory, fitting"]) <= 32
    assert float(figures["scratch space, fitting"]) > 0
    assert "adapter" in figures


def test_a_limit_in_percent_gets_the_fraction_as_advice(recover_settings, capsys):
    command = f"recover {recover_settings['specialist']} --base {recover_settings['base']}"
    assert run_cli(f"{command} --gpus 0 --max-domain-drop 3") == 2
    assert "write 0.03" in capsys.readouterr().err


def test_larger_gpus_repeat_no_measurement_that_a_small_one_limited(
    simulate_recover, tmp_path, bpe_tokenizer
):
    shape = LARGE | {"max_position_embeddings": 2**16}
    settings = make_inputs(tmp_path / "long", bpe_tokenizer, shape)
    with (tmp_path / "long" / "domain.jsonl").open("a") as rows:
        rows.write(json.dumps({"prompt": 6000 * "x ", "answer": "label_1"}) + "\n")
    thoughts = {"base": [3000], "specialist": [3000, 8000]}
    interrupt(simulate_recover, settings | on(1, 1, 23), "test", thoughts=thoughts)
    simulation, _ = simulate_recover(settings | on(1, 8), thoughts=thoughts)
    assert simulation.started == [
        "general_prompts-sample",
        "general_prompts-score",
        "general_prompts-choose",
        "mixture",
        "conversations-fit-2",
        "validate-conversations-fit-2",
        "test",
    ]
    (context,) = {one.model.identity["context"] for one in simulation.measured}
    assert context == (0.95 * 23e9 - 4e9 - WEIGHTS_8B) // (32 * 2 * 8 * 128 * 2)


def test_a_run_that_is_redone_after_a_move_is_for_the_new_hardware(simulate_recover):
    first, _ = simulate_recover()
    simulate_recover(on(1, 8))
    shutil.rmtree(first.workspace.runs / "distill")
    run = simulate_recover(on(1, 8))[0].runs["distill"]
    assert (run.device, run.cluster.gpus_per_node, run.rollout.max_tokens) == ("cuda", 8, 1024)


def test_a_specialist_with_an_added_token_is_fitted(simulate_recover, tmp_path, bpe_tokenizer):
    resized = make_inputs(tmp_path / "resized", bpe_tokenizer, SMALL | {"vocab_size": 49153})
    with mock.patch("megadistill.pipelines.preparation.model_pair.with_common_rows") as common:
        common.return_value = [resized["specialist"], resized["base"]]
        simulation, _ = simulate_recover({"specialist": resized["specialist"], "method": "fit"})
    assert simulation.fitted
    assert simulation.measured[0].model.served.path == resized["base"]


def test_a_gpu_that_cannot_train_may_validate_finished_runs(simulate_recover, large):
    settings = large | {"method": "camopd"}
    interrupt(simulate_recover, settings | on(1, 8), "validate-1")
    simulation, _ = simulate_recover(settings | on(1, 1, 24))
    assert simulation.started == ["validate-1", "test"]


def test_a_smaller_gpu_that_would_truncate_the_prompts_is_rejected(simulate_recover, large):
    settings = large | {"method": "fit", "thought_tokens": 5000}
    interrupt(simulate_recover, settings | on(1, 1), "fit-2")
    cache = (5000 + 512 + 10) * 32 * 2 * 8 * 128 * 2  # Ten tokens are left for a prompt.
    with pytest.raises(ValueError, match="memory for only 5,52"):
        simulate_recover(settings | on(1, 1, (WEIGHTS_8B + 4e9 + cache) / 0.95e9))


def test_a_dry_run_plans_no_fit_if_the_rotary_settings_differ(large, tmp_path, capsys):
    base = shutil.copytree(large["base"], tmp_path / "base")
    edit_json(base / "config.json", rope_parameters={"rope_type": "default", "rope_theta": 77.0})
    command = (
        f"recover {large['specialist']} --base {base} --domain {large['domain']['source']['path']} "
        "--nodes 1 --gpus 8 --dry-run cluster.gpu_type=h100 probes=0"
    )
    assert run_cli(command) == 0
    assert re.search(r"only distills.*rope_theta: found 77", capsys.readouterr().out)
    assert run_cli(f"{command} --method fit") == 2


def test_a_fit_on_gpus_has_tokens_for_thousands_of_thoughts_unless_time_is_short(
    simulate_recover, large, tmp_path, monkeypatch
):
    planned = []

    def stop(fits):
        planned.append(fits)
        raise StoppedError

    monkeypatch.setattr(Fits, "answers_stage", stop)
    settings = large | with_memory(on(1, 8), memory_gib=2048) | {"method": "fit"}
    for name, budget in (("whole", {}), ("short", {"minutes": 30}), ("unknown", on(1, 8))):
        output = {"output": str(tmp_path / name / "out")}
        interrupt(
            simulate_recover, settings | budget | output, None, thoughts={"specialist": [1500]}
        )
    whole, short, unknown = planned
    assert 2048 * 512 < unknown.tokens < whole.tokens / 2  # Its node may have little memory.
    assert whole.tokens > 2000 * 1500
    assert short.tokens < whole.tokens / 2
    # The file's rows run out, and the estimate follows them rather than the budget.
    assert (
        whole.round_s(1) == replace(whole, tokens=10 * whole.tokens).round_s(1) > short.round_s(1)
    )
    assert len(packaged_rows()) == PACKAGED_ROWS
