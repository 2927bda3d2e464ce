"""The recipes lay their runs out for the hardware that they have, also after a change of it."""

import json
import re
import shutil
from copy import deepcopy
from unittest import mock

import pytest

from megadistill.commands.api.checks import check_run
from megadistill.config import RecipeEvalConfig, RunConfig, parse, read_tree
from megadistill.launch.layout import layout
from megadistill.recipes.pipeline.campaign.layout import LORA_FACTOR
from tests.helpers.specialists import edit_json
from tests.recipes.pipeline.simulation import SMALL, Simulation

WEIGHTS_8B = 2 * 8_030_261_248
CACHE_BYTES_PER_TOKEN = 128 * 1024
RUN = "conversations"


def on(nodes, gpus, gigabytes=80):
    return f"--nodes={nodes}", f"--gpus={gpus}", f"cluster.gpu_memory_gb={gigabytes}"


@pytest.fixture
def planned(dry_run):
    """Return the config of a recipe's last run, which `plan` must accept."""

    def run(recipe, *words):
        configs, text = dry_run(recipe, *words)
        assert not re.search("Does not fit|Not supported", text)
        return parse(RunConfig, [tree for tree in configs.values() if "student" in tree][-1])

    return run


@pytest.fixture
def _eight_gpus(monkeypatch):
    lines = ["H100, 76294 MiB, 0"] * 8
    monkeypatch.setattr("megadistill.trainer.planning.gpus.gpu_lines", lambda: lines)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7")


@pytest.mark.parametrize(
    ("gpus", "gigabytes", "has_lora"), [(8, 80, False), (1, 80, True), (2, 48, True), (1, 24, True)]
)
def test_the_engines_and_the_run_fit_on_the_card(large, dry_run, gpus, gigabytes, has_lora):
    configs, text = dry_run(large.recover, *on(1, gpus, gigabytes))
    assert "Does not fit" not in text
    for model in parse(RecipeEvalConfig, configs["evaluate"]).models.values():
        engine = model.engine
        needed = WEIGHTS_8B + model.max_model_len * CACHE_BYTES_PER_TOKEN
        assert engine.tp <= gpus
        assert needed < engine.tp * engine.memory_fraction * gigabytes * 1e9
    run = parse(RunConfig, configs[RUN])
    assert (run.student.lora is not None, run.precision) == (has_lora, "bf16")
    assert (run.optimizer.rounding == "stochastic") != has_lora
    assert run.student.offload or gigabytes > 24
    assert run.batch.size == 30 * gpus


@pytest.mark.usefixtures("_eight_gpus")
def test_adapters_on_request_get_a_higher_rate_unless_it_is_given(large, planned):
    full = planned(large.recover, "--gpus=8")
    lora = planned(large.recover, "--gpus=8", "train_lora=true")
    assert (full.student.lora, lora.student.lora.rank, lora.student.lora.export) == (
        None,
        64,
        "merged",
    )
    assert lora.optimizer.lr == pytest.approx(LORA_FACTOR * full.optimizer.lr)
    given = planned(large.recover, "--gpus=8", "train_lora=true", "learning_rate=2.0e-5")
    assert given.optimizer.lr == 2e-5


@pytest.mark.parametrize(
    ("command", "method", "nodes", "gpus"),
    [
        ("recover", "camopd", 2, 8),
        ("specialize", "auto", 4, 8),
        ("specialize", "raft", 1, 1),
        ("specialize", "raft", 1, 8),
        ("specialize", "sft", 4, 8),
    ],
)
def test_every_method_has_a_layout_on_gpus(large, planned, command, method, nodes, gpus):
    run = planned(getattr(large, command), f"--method={method}", *on(nodes, gpus))
    assert (run.cluster.nodes, run.cluster.gpus_per_node) == (nodes, gpus)
    assert len(layout(run, nodes, gpus).nodes) == nodes
    assert run.batch.size >= nodes * gpus


def test_fp8_is_real_on_gpus_and_emulated_on_cpus(large, simulated, planned):
    assert planned(large.recover, *on(1, 8), "--fp8=blockwise").precision == "fp8_blockwise"
    assert planned(simulated.recover, "--fp8=current").precision == "fp8_emulated"


def test_a_dry_run_needs_no_weights_to_choose_a_small_models_rate(tmp_path, planned):
    run = planned(Simulation.of(tmp_path, shape=SMALL).specialize, "--method=sft")
    assert run.optimizer.lr == 1e-4


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (on(1, 1, 16), "Training does not fit .*--gpus"),
        ((*on(1, 1, 24), "--method=camopd"), "Training does not fit"),
        (("--nodes=1", "--gpus=8", "cluster.gpu_type=v100"), "v100 has no bf16"),
        ((*on(1, 1), "cluster.memory_gib=4"), r"Training does not fit .*cluster\.memory_gib"),
    ],
)
def test_work_that_cannot_fit_is_rejected(large, capsys, words, message):
    assert large.recover(*words, "--dry-run") == 2
    assert re.search(message, capsys.readouterr().err)


def test_an_assumed_memory_is_stated(large, dry_run, caplog):
    dry_run(large.recover, "--nodes=1", "--gpus=1", "cluster.gpu_type=a100")
    assert "assumes 40 GB" in caplog.text


def test_models_with_other_rotary_settings_are_trained_but_not_merged(
    large, planned, tmp_path, capsys
):
    base = shutil.copytree(large.inputs / "base", tmp_path / "base")
    edit_json(base / "config.json", rope_parameters={"rope_type": "default", "rope_theta": 77.0})
    assert planned(large.recover, "--base", base, *on(1, 8)).teachers["general"].path == str(base)
    assert large.recover("--base", base, *on(1, 8), "--method=average", "--dry-run") == 2
    assert re.search(r"cannot be merged.*rope_theta", capsys.readouterr().err)


def test_a_dry_run_neither_merges_an_adapter_nor_downloads_weights(
    large, bpe_tokenizer, tmp_path, capsys, monkeypatch
):
    base = shutil.copytree(large.inputs / "base", tmp_path / "hub")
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
    words = ("--domain", large.inputs / "domain.jsonl", "--prompt-format=alpaca", "--dry-run")
    assert large.run("recover", adapter, *words, *on(1, 8)) == 0
    assert re.search(r"merged when .* 13\.0 GiB", capsys.readouterr().out)
    patterns = {one for call in download.call_args_list for one in call.kwargs["allow_patterns"]}
    assert patterns & {"*.json", "*.safetensors"} == {"*.json"}


@pytest.mark.integration
@pytest.mark.usefixtures("_eight_gpus")
@pytest.mark.parametrize("method", ["auto", "camopd"])
def test_a_begun_run_continues_in_a_new_layout_with_the_users_edits(simulated, method):
    words = (f"--method={method}", "abilities=[]")
    simulated.recover_until(RUN, *words, "--gpus=1", "--fp8=current")
    before = simulated.runs[RUN]
    file = simulated.output / "configs" / f"{RUN}.yaml"
    file.write_text(file.read_text().replace("keep: 1", "keep: 5  # mine"))
    simulated.recover_until("evaluate", *words, "--gpus=4", "--wandb=offline")
    assert simulated.started == [RUN, "evaluate"]
    run = simulated.runs[RUN]
    assert (run.cluster.gpus_per_node, run.checkpoint.keep, run.log.wandb) == (4, 5, "offline")
    assert layout(run, 1, 4).trainer_world > 1
    for name in ("steps", "precision", "optimizer", "algorithm"):
        assert getattr(run, name) == getattr(before, name)
    assert run.batch.size == before.batch.size
    assert "# mine" in file.read_text()


@pytest.mark.integration
@pytest.mark.usefixtures("_eight_gpus")
def test_a_run_that_began_on_cpus_continues_on_gpus_and_is_not_repeated_on_cpus(simulated):
    simulated.recover_until(RUN, "abilities=[]")
    precision = simulated.runs[RUN].precision
    simulated.recover_until("evaluate", "abilities=[]", "--gpus=2")
    assert simulated.started == [RUN, "evaluate"]
    run = simulated.runs[RUN]
    assert (run.cluster.gpus_per_node, run.precision) == (2, precision)
    check_run(simulated.output / "configs" / f"{RUN}.yaml", models=False)
    assert simulated.recover("abilities=[]") == 0
    assert simulated.started == ["evaluate"]
    assert read_tree(simulated.output / "configs" / "evaluate.yaml")["device"] == "cpu"


@pytest.mark.integration
@pytest.mark.usefixtures("_eight_gpus")
def test_a_run_that_has_not_begun_is_planned_again(simulated):
    simulated.specialize_until("rows", "--method=raft")
    simulated.specialize_until("evaluate", "--method=raft", "--gpus=8")
    run = simulated.runs["raft"]
    assert (run.precision, run.optimizer.rounding, run.cluster.gpus_per_node) == (
        "bf16",
        "stochastic",
        8,
    )
    check_run(simulated.output / "configs" / "raft.yaml")
