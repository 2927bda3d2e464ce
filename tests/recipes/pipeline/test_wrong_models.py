"""Early warnings and errors for an unsuitable base model or specialist."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoTokenizer, GenerationConfig

from megadistill.commands.api.diagnosis import diagnose_config
from megadistill.commands.api.fitting import fit_config
from megadistill.config.inference import ServedConfig
from megadistill.config.pipelines import SpecializeConfig
from megadistill.data.tokens.tokenizer_files import turn_end
from megadistill.inference.backend.model_files import eos_token_ids
from megadistill.inference.serving import served_model
from megadistill.models.convert.merging import merge_linear, merge_ties
from megadistill.models.convert.pruning import prune_change
from megadistill.models.resolve import looks_quantized, resolve_model
from megadistill.models.weights.adjusted import stopping_at_turn_end
from megadistill.models.weights.lineage import base_warnings, chat_notes, weight_correlation
from megadistill.recipes.diagnose.running import model_problems
from megadistill.recipes.fit.checks import check_inputs
from megadistill.recipes.fit.plan import describe_plan
from megadistill.recipes.pipeline.inputs.base_model import named_base, with_adapter_base
from megadistill.recipes.pipeline.inputs.checks import input_problems
from megadistill.recipes.pipeline.inputs.request import (
    PipelineRequest,
    file_source,
    pipeline_config,
)
from tests.helpers.published_templates import FAMILIES, published_tokenizer
from tests.helpers.specialists import contents, edit_json, write_base, write_specialist
from tests.helpers.tiny import CHAT_TEMPLATE, write_model, write_model_config
from tests.recipes.pipeline.test_model_pair import config_of


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    folder = tmp_path_factory.mktemp("originals")
    write_specialist(write_base(folder / "base"), folder / "tuned")
    (folder / "rows.jsonl").write_text('{"prompt": "Why?", "answer": "Because."}\n')
    return folder


@pytest.fixture(autouse=True)
def _in_a_copy(originals, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.chdir(shutil.copytree(originals, tmp_path / "copy"))


BASE = Path("base")
TUNED = Path("tuned")


def fit_of():
    return fit_config(["tuned"], ["rows.jsonl"], {"base": "base", "target": "out"}, [])


def specialize():
    request = PipelineRequest(target=BASE, settings={"domain.source": file_source("rows.jsonl")})
    return input_problems(pipeline_config(SpecializeConfig, request))


CHECKS = {
    "recover": lambda: input_problems(
        config_of(TUNED, BASE).model_copy(update={"method": "average"})
    ),
    "diagnose": lambda: model_problems(
        diagnose_config(PipelineRequest(target=TUNED, settings={"base": BASE}))
    ),
    "fit": lambda: check_inputs(fit_of()),
}
MERGES = {
    "linear": lambda: merge_linear([TUNED, BASE], "out"),
    "ties": lambda: merge_ties([TUNED], BASE, "out"),
    "fapm": lambda: prune_change(TUNED, BASE, "out", 0.5),
}
COMMANDS = CHECKS | MERGES


def problems_of(command):
    try:
        result = command()
    except ValueError as error:
        return str(error)
    return " ".join(result) if isinstance(result, list) else ""


@pytest.fixture
def output_of(capsys, caplog):
    def run(command):
        assert not problems_of(command)
        return capsys.readouterr().out + "".join(caplog.messages)

    return run


def change_matrices(model, change):
    tensors = load_file(model / "model.safetensors")
    changed = {name: change(t) if t.dim() == 2 else t.clone() for name, t in tensors.items()}
    save_file(changed, model / "model.safetensors", {"format": "pt"})


def keep_pretrained_eos(model):
    """Make a model list only the end of a text. Return its ID and that of the end of a turn."""
    ids = AutoTokenizer.from_pretrained(model).convert_tokens_to_ids(["<|endoftext|>", "<|end|>"])
    for name in ("config.json", "generation_config.json"):
        edit_json(model / name, eos_token_id=ids[0])
    return ids


@pytest.mark.parametrize("name", COMMANDS)
def test_a_fine_tune_and_its_base_get_no_warning(name, output_of):
    assert not output_of(COMMANDS[name])


@pytest.fixture
def _independent_base():
    torch.manual_seed(7)
    change_matrices(BASE, lambda matrix: 0.02 * torch.randn_like(matrix))


@pytest.mark.usefixtures("_independent_base")
@pytest.mark.parametrize("name", [name for name in COMMANDS if name != "diagnose"])
def test_a_base_with_independent_weights_is_not_merged(name):
    assert "unrelated" in problems_of(COMMANDS[name])


@pytest.mark.usefixtures("_independent_base")
def test_a_base_with_independent_weights_may_teach_and_be_compared(output_of):
    config = config_of(TUNED, BASE)
    assert "unrelated" in output_of(lambda: input_problems(config))
    assert "unrelated" in output_of(CHECKS["diagnose"])


def test_a_base_of_another_size_is_unrelated():
    other = write_model(Path("other"), hidden_size=48)
    assert "shapes" in next(base_warnings(other, {"it": TUNED}))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_the_correlation_matches_torch_in_every_dtype(dtype):
    change_matrices(TUNED, lambda matrix: matrix.to(dtype))
    models = [load_file(model / "model.safetensors") for model in (BASE, TUNED)]
    pairs = [[m[name].flatten().double() for m in models] for name in models[0] if "proj.w" in name]
    expected = torch.stack([torch.stack(pair).corrcoef()[0, 1] for pair in pairs]).median()
    assert weight_correlation(BASE, TUNED) == pytest.approx(expected.item())


@pytest.mark.parametrize("change", [torch.zeros_like, torch.Tensor.char, lambda m: m / 0])
def test_weights_that_cannot_be_compared_get_no_warning(change):
    change_matrices(TUNED, change)
    assert not list(base_warnings(BASE, {"it": TUNED}))


@pytest.mark.parametrize("command", [*CHECKS.values(), specialize])
def test_a_base_that_does_not_stop_at_its_end_of_turn_looks_pretrained(command, output_of):
    keep_pretrained_eos(BASE)
    keep_pretrained_eos(TUNED)
    assert "looks pretrained" in output_of(command)


@pytest.mark.parametrize(
    ("path", "count"),
    [("models--org--Net-8B-Base/snapshots/1a", 1), ("net-4b-pt", 1), ("net-8b-base", 0)],
)
def test_a_publishers_name_for_a_pretrained_model_is_recognized(path, count):
    assert len(list(base_warnings(shutil.copytree(BASE, Path(path)), {}))) == count


def test_an_instruction_tuned_release_need_not_list_its_end_of_turn():
    keep_pretrained_eos(BASE)
    assert not list(base_warnings(shutil.copytree(BASE, Path("net-2-9b-it")), {}))


@pytest.mark.parametrize("name", CHECKS)
def test_a_specialist_with_the_pretrained_eos_token_stops_at_its_end_of_turn(name, output_of):
    ids = keep_pretrained_eos(TUNED)
    assert f"add {ids[1]} to eos_token_id" in output_of(CHECKS[name])
    assert eos_token_ids(TUNED) == sorted(ids)


def test_requests_to_a_served_model_stop_at_its_end_of_turn():
    ids = keep_pretrained_eos(TUNED)
    model = served_model("m", "http://127.0.0.1:1/v1", "key", ServedConfig(path="tuned"))
    assert model.config.extra_body == {"stop_token_ids": ids[1:]}


@pytest.mark.parametrize("eos", ["<|endoftext|>", "<|end|>"])
@pytest.mark.parametrize(
    "write", [*MERGES.values(), lambda: stopping_at_turn_end(TUNED, Path("out"))]
)
def test_transformers_stops_a_written_model_at_its_end_of_turn(write, eos):
    keep_pretrained_eos(BASE)
    ids = keep_pretrained_eos(TUNED)
    edit_json(TUNED / "tokenizer_config.json", eos_token=eos)
    before = contents(TUNED)
    assert GenerationConfig.from_pretrained(write()).eos_token_id == ids
    assert contents(TUNED) == before


@pytest.mark.parametrize("name", ["qwen3", "qwen3.5", "llama3", "gemma4", "glm4.5"])
def test_the_end_of_turn_is_found_in_published_templates(name):
    published_tokenizer(name).save_pretrained("published")
    edit_json(Path("published/tokenizer_config.json"), eos_token="<other>")
    end = turn_end(Path("published"))
    # GLM's turns have no end, only the next one's header.
    assert (end and end.text) == (None if name == "glm4.5" else FAMILIES[name].answer_end)


@pytest.mark.parametrize("name", CHECKS)
def test_a_differing_chat_template_is_quoted(name, output_of):
    (TUNED / "chat_template.jinja").write_text("Be a doctor." + CHAT_TEMPLATE)
    assert "Be a doctor." in output_of(CHECKS[name])


def test_a_rewritten_template_with_the_same_output_gets_no_note():
    template = "{# Edited #}{% generation %}" + CHAT_TEMPLATE + "{%- endgeneration %}"
    (TUNED / "chat_template.jinja").write_text(template)
    assert turn_end(TUNED).text == "<|end|>"
    assert not list(chat_notes("it", TUNED, BASE))


@pytest.mark.parametrize("name", CHECKS)
def test_a_missing_template_comes_with_advice(name):
    (TUNED / "chat_template.jinja").unlink()
    assert "--prompt-format" in problems_of(CHECKS[name])


@pytest.mark.parametrize("run", [".", "v0-20250101-120000"])
@pytest.mark.parametrize("name", COMMANDS)
def test_the_latest_complete_and_the_best_checkpoint_of_a_folder_are_named(name, run):
    for step in (80, 900, 1000):
        shutil.copytree(BASE, TUNED / run / f"checkpoint-{step}")
    assert resolve_model("tuned") == TUNED
    (TUNED / "model.safetensors").rename(TUNED / "training_args.bin")
    (TUNED / run / "checkpoint-1100").mkdir()
    state = json.dumps({"best_model_checkpoint": "/elsewhere/checkpoint-80"})
    (TUNED / run / "checkpoint-1000" / "trainer_state.json").write_text(state)
    problem = problems_of(COMMANDS[name])
    assert str(TUNED / run / "checkpoint-1000") in problem
    assert str(TUNED / run / "checkpoint-80") in problem


def write_adapter_config(**settings):
    shutil.rmtree(TUNED)
    TUNED.mkdir()
    (TUNED / "adapter_config.json").write_text(json.dumps(settings))


@pytest.mark.parametrize("command", [*COMMANDS.values(), lambda: named_base("tuned")])
def test_an_mlx_adapter_gets_the_command_that_fuses_it(command):
    write_adapter_config(model="org/net", iters=600, lora_parameters={"rank": 8})
    assert "mlx_lm.fuse --model org/net" in problems_of(command)


@pytest.fixture
def hub(monkeypatch):
    """Replace the Hub with the configs in this dict. Asking for any other file fails the test."""
    configs = {}

    def download(name, *, allow_patterns, local_files_only, **_):
        assert allow_patterns == ["config.json"]
        if local_files_only or name not in configs:
            raise FileNotFoundError(name)
        return write_model_config(Path("hub"), **configs[name])

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    return configs


@pytest.mark.parametrize("base", ["a/net-unsloth-bnb-4bit", "a/Net-GPTQ-Int4", "a/Net-AWQ@v1"])
def test_the_quantized_base_of_an_adapter_is_never_downloaded(hub, base):
    write_adapter_config(base_model_name_or_path=base)
    assert "16-bit model with --base" in problems_of(lambda: named_base("tuned"))
    assert "ADAPTER::MODEL" in problems_of(MERGES["linear"])
    assert with_adapter_base("tuned", "base") == "tuned::base"


def test_a_config_counts_for_more_than_a_name(hub):
    hub["a/small"] = {"quantization_config": {"quant_method": "bitsandbytes"}}
    hub["a/merged-from-4bit"] = {}
    assert not looks_quantized("a/merged-from-4bit")
    (problem,) = input_problems(config_of(TUNED, Path("a/small")))
    assert problem.startswith("--base: a/small is quantized")


def test_the_quantized_base_in_a_model_card_can_only_be_served(hub):
    (TUNED / "README.md").write_text("---\nbase_model: a/net-bnb-4bit\n---\n")
    assert "probably a/net." in problems_of(lambda: named_base("tuned"))
    assert named_base("tuned", only_served=True)[0] == "a/net-bnb-4bit"


def test_the_plan_of_a_fit_warns_of_different_rotary_settings():
    edit_json(TUNED / "config.json", rope_parameters={"rope_type": "default", "rope_theta": 77.0})
    assert "rope_theta" in next(describe_plan(fit_of(), "h100"))
