"""`recover` plans for the hardware that it has, also after a change, and minds its disk space."""

import json
import re
import shutil
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from megadistill.config import RunConfig, load, parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.layout import layout
from megadistill.launch.workflow.run_stage import Gang
from megadistill.migrations.directories.pipeline_steps import add_memory_to_sites
from megadistill.recipes.pipeline.hardware import machine, sites
from megadistill.recipes.pipeline.hardware.machine import spec_of
from megadistill.recipes.pipeline.mixture.sizes import contexts_per_step
from megadistill.recipes.pipeline.mixture.stage import MixtureStage
from megadistill.recipes.pipeline.presets import RUN, recovery_preset
from megadistill.recipes.pipeline.sizing.fit_sizes import (
    fit_host_bytes,
    fit_scratch_bytes,
    fit_tokens,
)
from megadistill.recipes.pipeline.sizing.plan import FIT, SAMPLE, VALIDATE, Plan
from megadistill.recipes.pipeline.sizing.planner import moved_plan
from megadistill.recipes.pipeline.sizing.preview import size_lines
from megadistill.recipes.pipeline.sizing.resources import needs_of
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.trainer import preflight
from megadistill.trainer.planning.host import node_memory
from megadistill.trainer.planning.plan import make_job
from megadistill.trainer.planning.suggest import problems
from tests.helpers.specialists import edit_json
from tests.migrations.support import run_cli
from tests.recipes.pipeline.plans import planned
from tests.recipes.pipeline.simulation import (
    LARGE,
    SMALL,
    TWO_CORES,
    StoppedError,
    make_inputs,
    on,
    returned_path,
)

WEIGHTS_8B = 2 * 8_030_261_248
CACHE_BYTES_PER_TOKEN = 128 * 1024


def interrupt(simulate, settings, stop, **options):
    with pytest.raises(StoppedError):
        simulate(settings, stop=stop, **options)


def with_memory(settings, **request):
    return settings | {"cluster": settings["cluster"] | request}


@pytest.mark.parametrize(("gpus", "gigabytes"), [(1, 24), (1, 40), (2, 48), (8, 24), (1, 80)])
def test_engines_and_the_run_fit_on_the_card(simulate_recover, large, gpus, gigabytes):
    simulation, findings = simulate_recover(large | on(1, gpus, gigabytes))
    assert findings.returned == "recovered"
    for arguments in simulation.measured:
        served = arguments.model.served
        cache = served.max_model_len * CACHE_BYTES_PER_TOKEN
        assert served.engine.tp <= gpus
        assert (
            WEIGHTS_8B + cache < served.engine.tp * served.engine.memory_fraction * gigabytes * 1e9
        )
    run = simulation.runs[RUN]
    assert run.student.offload == (gpus * gigabytes < 80)
    assert (run.optimizer.rounding == "stochastic") == (run.student.lora is None)
    job = make_job(run, prompt_tokens=50, response_tokens=300)
    assert (job.hardware.memory, problems(job)) == (gigabytes * 1e9, [])


def test_a_24_gb_card_distills_if_the_host_holds_all_three_models(large, tmp_path):
    _, plan = planned(large | with_memory(on(1, 1, 24), memory_gib=59), tmp_path)
    layout = plan.runs[RUN].layout
    assert (plan.start, layout.overrides["student.lora"]["rank"]) == ("fit", 16)
    assert 3 * WEIGHTS_8B < layout.host_bytes < 59 * 2**30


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

    stages = []
    shared = with_memory(on(2, 8), exclusive=False, memory_per_gpu_gib=18)
    large = large | {"method": "camopd"}  # Its colocated engines would use the host's memory.
    interrupt(simulate_recover, large | shared, RUN, on_stage=stages.append)
    simulation, _ = simulate_recover(large | on(2, 8))
    assert simulation.started[0] == RUN
    assert host_gib(stages[-1].config) <= 8 * 18 < host_gib(simulation.runs[RUN])


def test_a_local_fit_stays_within_the_memory_of_its_cgroup(large, monkeypatch):
    config = parse(RecoverConfig, large | {"cluster": {"gpus_per_node": 1}, "output": "unused"})
    node = machine.Machine.of(config, config.base, machine.detect_hardware(config, config.base))
    limit = 96 * 2**30
    assert fit_host_bytes(node, fit_tokens(node, scale=1.0)) > limit
    monkeypatch.setattr("megadistill.recipes.fit.scratch._cgroup_limits", lambda: [limit])
    assert fit_host_bytes(node, fit_tokens(node, scale=1.0)) < limit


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
    workspace.store("sites", sites.Sites(("8 x GPU (80 GB)",)))
    add_memory_to_sites(workspace)
    sites.current_machine(
        workspace, config.base, lambda: machine.detect_hardware(config, config.base)
    )
    assert not sites.has_moved_since(workspace, sites.PLAN)


def test_an_assumed_memory_is_stated(simulate_recover, caplog):
    settings = {"cluster": {"gpus_per_node": 1, "gpu_type": "a100"}, "slurm": True}
    interrupt(simulate_recover, settings, "lengths")
    assert "assumes 40 GB" in caplog.text


@pytest.mark.parametrize("method", ["auto", "average"])
def test_more_gpus_are_used_for_the_remaining_work(simulate_recover, large, tmp_path, method):
    settings = large | {"method": method}
    stop = "fit" if method == "auto" else "measure"
    interrupt(simulate_recover, settings | on(1, 1), stop)
    _, plan = planned(settings | on(1, 1), tmp_path / "plan")
    planned_steps, planned_rows = plan.runs[RUN].steps, sum(plan.mixture.recipe.rows.values())
    simulation, findings = simulate_recover(settings | on(2, 8))
    assert simulation.started[0] == stop
    for run in simulation.runs.values():
        assert run.student.lora is None
        assert run.optimizer.lr < 1e-5
        assert (run.steps, run.batch.size) == (planned_steps, planned_rows)
        assert len(layout(run, 2, 8).nodes) == run.cluster.nodes == 2
    assert any("and then on 2 nodes" in caveat for caveat in findings.caveats)


@pytest.mark.parametrize(("stop", "precision"), [("answers", "bf16"), (RUN, "fp32")])
def test_work_that_began_on_cpus_trains_as_on_gpus(simulate_recover, stop, precision):
    interrupt(simulate_recover, {}, stop)
    simulation, _ = simulate_recover(on(1, 8))
    run = simulation.runs[RUN]
    assert (run.device, run.precision, run.cluster.gpus_per_node) == ("cuda", "bf16", 8)
    assert run.optimizer.rounding == "stochastic"
    # Once models have been measured, later ones are measured alike, and nothing is repeated.
    assert {one.model.served.precision for one in simulation.measured} == {precision}
    assert simulation.started[0] == ("lengths" if precision == "bf16" else RUN)
    rows = sum(simulation.workspace.decision(sites.PLAN, Plan).mixture.counts.values())
    assert 0.8 * rows < run.steps * run.batch.size <= rows


def test_a_begun_run_continues_in_a_new_layout_with_the_users_edits(
    simulate_recover, large, tmp_path
):
    interrupt(simulate_recover, large | on(1, 8), RUN)
    file = tmp_path / "out" / "configs" / f"{RUN}.yaml"
    file.write_text(re.sub(r"(?m)^  keep: 1$", "  keep: 5  # mine", file.read_text()))
    simulation, _ = simulate_recover(large | on(4, 8))
    run = simulation.runs[RUN]
    assert (run.cluster.nodes, run.checkpoint.keep) == (4, 5)
    assert len(layout(run, 4, 8).nodes) == 4
    assert "# mine" in file.read_text()
    assert (tmp_path / "out" / "runs" / RUN / "metrics.jsonl").exists()


def test_a_begun_run_that_needs_other_settings_is_kept_and_starts_again(
    simulate_recover, large, tmp_path
):
    stages = []
    interrupt(simulate_recover, large | on(1, 8), RUN, on_stage=stages.append)
    simulation, _ = simulate_recover(large | on(1, 1))
    assert simulation.runs[RUN].batch.size == stages[-1].config.batch.size
    assert simulation.runs[RUN].student.lora is not None
    assert (tmp_path / "out" / "runs" / f"{RUN}.earlier-1" / "metrics.jsonl").exists()


def test_finished_work_is_not_repeated_on_other_hardware(simulate_recover):
    first, findings = simulate_recover(on(1, 8))
    config = first.workspace.config_file(RUN).read_text()
    second, again = simulate_recover()
    assert second.started == []
    assert again.choices == findings.choices
    assert first.workspace.config_file(RUN).read_text() == config
    assert returned_path(again) == returned_path(findings)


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
    settings["abilities"] = ["code"] if method == "auto" else None
    with pytest.raises(ValueError, match="--output") as error:
        simulate_recover(settings)
    disk.size = (float(re.search(r"up to ([\d.]+) GiB", str(error.value))[1]) + 0.1) * 2**30
    spare = []
    simulate_recover(settings, on_stage=check)
    assert len(spare) == 1


def test_the_advice_to_train_lora_on_a_small_disk_works(simulate_recover, large, monkeypatch):
    disk = SimpleNamespace(free=8 * WEIGHTS_8B)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    with pytest.raises(ValueError, match="train_lora=true"):
        simulate_recover(large | on(1, 8))
    simulation, findings = simulate_recover(large | on(1, 8) | {"train_lora": True})
    run = simulation.runs[RUN]
    assert (findings.returned, run.student.lora.rank) == ("recovered", 64)
    assert run.evaluate.best.single_metrics == ("domain/forward_kl",)


@pytest.mark.parametrize(
    ("gpu", "count", "contexts", "ifeval"),
    [("rtx4090", 1, 1, 135), ("h100", 1, 1, 541), ("h100", 2, 2, 541)],
)
def test_batches_and_measurements_follow_the_speed_of_the_gpus(
    large, tmp_path, gpu, count, contexts, ifeval
):
    site = {"slurm": True, "cluster": {"gpus_per_node": count, "gpu_type": gpu}}
    context, plan = planned(large | site, tmp_path)
    assert plan.mixture.size - plan.mixture.heldout_size >= contexts * plan.runs[RUN].steps
    assert (contexts_per_step(context), plan.sizes.ifeval_prompts) == (contexts, ifeval)


def test_a_dry_run_prints_the_plan_and_writes_nothing(large, tmp_path, capsys):
    command = (
        f"recover {large['specialist']} --base {large['base']} --output {tmp_path / 'out'} "
        f"--domain {large['domain']['source']['path']} --nodes 1 --dry-run thought_tokens=4000"
    )
    assert run_cli(f"{command} --gpus 8 cluster.gpu_type=h100") == 0
    text = capsys.readouterr().out
    assert "8 x h100 (80 GB)" in text
    assert re.search(r"(?s)writes [\d,]+ general prompts.*\n  sample .* +\d", text)
    assert re.search(r"(?s)probed with 240 items.*\n  diagnose +\d", text)
    command += " probes=0"
    assert re.search(
        r"(?s)room for 4,000.*all weights.*answer tokens.*train .*total.*host memory, training.*disk, at most +\d{3}\.",
        text,
    )
    assert run_cli(f"{command} --gpus 1 cluster.gpu_memory_gb=23") == 0
    assert "Nothing is trained, for lack of memory" in capsys.readouterr().out
    assert re.search(r"Metric: Exact match.*\n.*\n  user: '.+'\n  assistant: '.+'", text)
    with mock.patch.object(shutil, "disk_usage", return_value=SimpleNamespace(free=2**30)):
        assert run_cli(f"{command} --gpus 1 cluster.gpu_memory_gb=24 --minutes 5") == 0
    assert re.search(r"(?s)--minutes 5 is too short.*1\.0 GiB are free", capsys.readouterr().out)
    assert not (tmp_path / "out").exists()


def test_a_dry_run_on_cpus_adds_up_the_memory_of_all_processes(recover_settings, tmp_path):
    def gib(cores):
        cpu = replace(TWO_CORES, cores=cores)
        context, plan = planned(recover_settings | {"minutes": 5}, tmp_path, cpu)
        layout = plan.runs[RUN].layout
        assert layout.overrides["parallel"]["dp"] == cores
        text = "\n".join(size_lines(context.machine, needs_of(context, plan), [layout]))
        sizes = re.findall(r"memory, (?:sampling|training) +([\d.]+)", text)
        assert len(sizes) == 2
        return [float(size) for size in sizes]

    # Only the optimizer's state and the batch are divided among the ranks.
    assert all(1.5 * one < two < 2.1 * one for one, two in zip(gib(1), gib(2), strict=True))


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
    assert not {"answers", "measure"} & {*simulation.started}
    (context,) = {one.model.identity["context"] for one in simulation.measured}
    assert context < (23e9 - WEIGHTS_8B) / CACHE_BYTES_PER_TOKEN


def test_a_run_that_is_redone_after_a_move_is_for_the_new_hardware(simulate_recover):
    first, _ = simulate_recover()
    simulate_recover(on(1, 8))
    shutil.rmtree(first.workspace.runs / RUN)
    run = simulate_recover(on(1, 8))[0].runs[RUN]
    assert (run.device, run.cluster.gpus_per_node) == ("cuda", 8)


def test_a_specialist_with_an_added_token_is_fitted(simulate_recover, tmp_path, bpe_tokenizer):
    resized = make_inputs(tmp_path / "resized", bpe_tokenizer, SMALL | {"vocab_size": 49153})
    with mock.patch("megadistill.recipes.pipeline.inputs.model_pair.with_common_rows") as common:
        common.return_value = [resized["specialist"], resized["base"]]
        simulation, _ = simulate_recover({"specialist": resized["specialist"], "method": "fit"})
    assert simulation.fitted
    assert simulation.measured[0].model.served.path == resized["base"]


def test_a_gpu_that_cannot_train_may_validate_finished_runs(simulate_recover, large):
    settings = large | {"method": "camopd"}
    interrupt(simulate_recover, settings | on(1, 8), "measure-models")
    simulation, findings = simulate_recover(settings | on(1, 1, 24))
    assert (simulation.built, findings.returned) == ([], "recovered")
    assert not {"answers", "measure"} & {*simulation.started}


def test_a_smaller_gpu_that_would_truncate_the_prompts_is_rejected(simulate_recover, large):
    settings = large | {"method": "fit", "thought_tokens": 5000}
    interrupt(simulate_recover, settings | on(1, 1), "fit")
    cache = (5000 + 512 + 10) * CACHE_BYTES_PER_TOKEN  # Ten tokens are left for a prompt.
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


def test_a_fit_on_gpus_has_tokens_for_thousands_of_thoughts_unless_time_is_short(large, tmp_path):
    settings = large | with_memory(on(1, 8), memory_gib=2048)
    settings |= {"method": "fit", "thought_tokens": 4 * 1500}
    whole, short, unknown = (
        planned(settings | change, tmp_path)[1].fit_tokens
        for change in ({}, {"minutes": 20}, on(1, 8))
    )
    assert 2048 * 512 < unknown < whole / 2  # Its node may have little memory.
    assert whole > 2000 * 1500
    assert short < whole / 2


@pytest.mark.parametrize(("before", "after"), [(1, 8), (8, 1)])
def test_work_that_moves_before_sampling_trains_as_if_it_began_there(
    large, tmp_path, before, after
):
    _, old = planned(large | on(1, before), tmp_path)
    context, fresh = planned(large | on(1, after), tmp_path)
    plan = moved_plan(context, recovery_preset(context.workspace.config, None), old, 0.0)
    assert contexts_per_step(replace(context, sizes=plan.sizes)) == after
    assert (plan.mixture, plan.runs) == (fresh.mixture, fresh.runs)


def test_all_weights_are_trained_if_they_fit_without_a_teacher_beside_them(large, tmp_path):
    _, plan = planned(large | on(1, 1, 165), tmp_path)  # They take 145 GB, and a teacher 16.
    layout = plan.runs[RUN].layout
    assert (layout.has_adapters, layout.overrides["student.offload"]) == (False, True)


def test_an_unfinished_fit_shrinks_for_a_smaller_host(large, tmp_path):
    settings = large | {"method": "fit"}
    _, old = planned(settings | with_memory(on(1, 8), memory_gib=2048), tmp_path)
    context, fresh = planned(settings | with_memory(on(1, 1), memory_gib=128), tmp_path)
    plan = moved_plan(context, recovery_preset(context.workspace.config, None), old, 0.0)
    assert fresh.fit_tokens <= plan.fit_tokens < old.fit_tokens / 2
    assert plan.mixture == old.mixture


def test_the_fit_is_returned_if_a_begun_run_moves_to_a_gpu_that_cannot_train(
    simulate_recover, large
):
    interrupt(simulate_recover, large | on(1, 8), RUN)
    simulation, findings = simulate_recover(large | on(1, 1, 22))
    assert not simulation.built
    assert not {"answers", "measure"} & {*simulation.started}
    assert returned_path(findings) == str(simulation.fitted[0].target)
    assert any("left out" in caveat and "22 GB" in caveat for caveat in findings.caveats)


def test_a_run_that_moves_keeps_its_deadline_and_finished_phases_their_estimates(simulate_recover):
    first, _ = simulate_recover({"minutes": 60} | on(1, 1), failing=[RUN])
    old = first.workspace.decision(sites.PLAN, Plan).seconds
    minutes = load(RunConfig, first.workspace.config_file(RUN)).minutes
    second, _ = simulate_recover({"minutes": 60} | on(1, 8))
    new = second.workspace.decision(sites.PLAN, Plan).seconds
    assert (second.started[0], second.runs[RUN].minutes) == (RUN, minutes)
    assert (new[SAMPLE], new[FIT]) == (old[SAMPLE], old[FIT])
    assert new[VALIDATE] < old[VALIDATE]


def test_more_minutes_on_gpus_continue_from_the_best_step_on_cpus(simulate_recover):
    first, before = simulate_recover({"minutes": 20})
    (first.workspace.runs / RUN / "metrics.jsonl").touch()
    simulation, after = simulate_recover({"minutes": 30} | on(1, 1))
    run = simulation.runs[RUN]
    assert (run.device, run.minutes) == ("cuda", pytest.approx(10))
    assert Path(run.student.path, "model.safetensors").read_text() == returned_path(before)
    assert Path(returned_path(after)).is_relative_to(simulation.workspace.runs / RUN)
    again = simulate_recover({"minutes": 35} | on(1, 1))[0].runs[RUN]
    assert (again.student, again.minutes) == (run.student, pytest.approx(15))


def test_a_fit_that_replaces_the_training_is_checked_for_memory(simulate_recover, large):
    settings = large | with_memory(on(1, 1), memory_gib=128)
    thoughts = {"base": [40]}  # A run that restores them starts without a fit.
    interrupt(simulate_recover, settings, "mixture", thoughts=thoughts)
    too_large = mock.patch(
        "megadistill.recipes.pipeline.sizing.resources.fit_host_bytes", return_value=2**40
    )
    with too_large, pytest.raises(ValueError, match="fit needs 1024 GiB"):
        simulate_recover(settings | {"method": "fit"}, thoughts=thoughts)


def test_a_gpu_with_less_room_samples_no_mixture_again(large, tmp_path):
    context, plan = planned(large | on(1, 1) | {"method": "fit"}, tmp_path)
    sizes = replace(plan.mixture, size=4, context_length=8000, samples_domain=True)
    small = replace(context.machine, hardware=replace(context.machine.hardware, memory=22e9))
    assert small.max_context < sizes.context_length
    stages = [MixtureStage(one, sizes) for one in (context, replace(context, machine=small))]
    assert len({one.specialist_stage().shards[0].key for one in stages}) == 1
    stages = [replace(one, sizes=replace(sizes, samples_domain=False)) for one in stages]
    assert len({one.base_stage().shards[0].key for one in stages}) == 1


def test_adapters_on_a_fit_are_planned_with_both_teachers_on_the_host(large, tmp_path):
    on_fit, on_specialist = (
        planned(large | on(1, 1) | start, tmp_path)[1].runs[RUN].layout
        for start in ({}, {"start": 1})
    )
    assert on_fit.has_adapters
    assert on_fit.host_bytes - on_specialist.host_bytes > 0.99 * WEIGHTS_8B


def test_engines_are_colocated_if_that_is_faster_although_a_split_fits(
    large, tmp_path, monkeypatch
):
    settings = large | on(1, 8) | {"thought_tokens": 4000, "method": "camopd"}
    best = planned(settings, tmp_path)[1].runs[RUN].layout
    monkeypatch.setattr(machine, "COLOCATED_FRACTIONS", ())
    split = planned(settings, tmp_path)[1].runs[RUN].layout
    assert [one.overrides["rollout.placement"] for one in (best, split)] == ["colocated", "split"]
    assert best.step_s < split.step_s


def test_a_small_host_spills_a_fit_instead_of_reading_only_a_few_thoughts(large, tmp_path):
    settings = large | with_memory(on(1, 1), memory_gib=62) | {"method": "fit"}
    context, plan = planned(settings | {"thought_tokens": 4 * 1500}, tmp_path)
    assert plan.fit_tokens > 256 * 1500
    assert fit_scratch_bytes(context.machine, plan.fit_tokens) > 0
    assert fit_scratch_bytes(context.machine, fit_tokens(context.machine, scale=1.0)) == 0


def test_a_run_that_better_hardware_adds_gets_the_rows_that_the_fit_lacked(
    recover_settings, tmp_path
):
    with mock.patch.object(machine, "quickest", return_value=None):
        context, old = planned(recover_settings | {"mixed_use": {}}, tmp_path)
    assert (old.left_out, old.mixture.hinted) == ((RUN,), {})
    new = moved_plan(context, recovery_preset(context.workspace.config, None), old, 0.0)
    assert (new.left_out, list(new.mixture.hinted), new.sizes) == ((), ["mixed"], old.sizes)


def test_a_dry_run_neither_merges_an_adapter_nor_downloads_weights(
    large, bpe_tokenizer, tmp_path, capsys, monkeypatch
):
    base = shutil.copytree(large["base"], tmp_path / "hub", ignore=lambda *_: ["model.safetensors"])
    edit_json(base / "config.json", vocab_size=len(bpe_tokenizer))
    download = mock.Mock(return_value=base)
    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    monkeypatch.setattr("megadistill.common.locate.remember_snapshot", lambda *_: None)
    adapter = tmp_path / "adapter"
    tokenizer = deepcopy(bpe_tokenizer)
    tokenizer.add_tokens(["<diagnosis>"])
    tokenizer.save_pretrained(adapter)
    lora = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["q_proj"]}
    lora["base_model_name_or_path"] = "org/base"
    (adapter / "adapter_config.json").write_text(json.dumps(lora))
    (adapter / "adapter_model.safetensors").write_text("A merge would fail on this.")
    command = f"recover {adapter} --domain {large['domain']['source']['path']} --method fit"
    assert run_cli(f"{command} --nodes 1 --gpus 1 --prompt-format alpaca --dry-run probes=0") == 0
    assert re.search(r"merged when .* 13\.0 GiB", capsys.readouterr().out)
    patterns = {one for call in download.call_args_list for one in call.kwargs["allow_patterns"]}
    assert patterns & {"*.json", "*.safetensors"} == {"*.json"}
