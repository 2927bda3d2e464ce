"""The fitted adapter, judged by PEFT, vLLM and a dense float64 solve."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace

import peft
import pytest
import torch
from tokenizers import Tokenizer, pre_tokenizers
from tokenizers.models import BPE
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from megadistill.commands.verify.hugging_face import read_model
from megadistill.commands.verify.small_run import word_settings
from megadistill.common.utils.tokenizer_location import has_tokenizer
from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.models.convert.adapter_tokenizer import pin_tokenizer_class
from megadistill.models.convert.base_record import read_base_record
from megadistill.recipes.fit import adapter, rounds
from megadistill.recipes.fit.adapter import AdapterFit
from megadistill.recipes.fit.adapter_checks import adapter_problem
from megadistill.recipes.fit.chunks import FIRST_TOKEN_WEIGHT
from megadistill.recipes.fit.embeddings import PRIOR_COUNT
from megadistill.recipes.fit.least_squares import RIDGE
from megadistill.recipes.fit.low_rank import truncate
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import Teacher
from tests.commands.test_cli import run_cli
from tests.helpers.family_models import MODELS as FAMILY_MODELS
from tests.helpers.family_models import make as make_family
from tests.models.convert.conftest import assert_same, read_all
from tests.recipes.fit.chat_models import SINGLE_PROMPTS
from tests.recipes.fit.dense import dense_fit
from tests.recipes.fit.models import (
    DOMAIN_IDS,
    GENERAL_IDS,
    fine_tuned,
    kl,
    random_rows,
    small_model,
    two_teachers,
)
from tests.recipes.fit.test_solver import distinct_rows

IDS = torch.tensor([random_rows(DOMAIN_IDS, 1, seed=5)[0].token_ids])
LAYOUTS = ["phi3_tied", pytest.param("granite4", marks=pytest.mark.extended), "qwen3_5", "gemma4"]
"""Fused projections, Gated DeltaNet, keys as values, and a multimodal wrapper (Qwen3.5)."""
SERVE = """
import json, multiprocessing, pathlib, sys
import vllm.v1.engine.core, vllm.v1.worker.cpu_worker
from vllm import LLM, SamplingParams
from vllm.lora.request import LoRARequest
from megadistill.inference.backend.vllm_wrappers import register_text_model

def serve(directory, ids):
    register_text_model(pathlib.Path(directory, "base"))
    engine = LLM(f"{directory}/base", enable_lora=True, max_lora_rank=8, dtype="bfloat16",
                 skip_tokenizer_init=True, language_model_only=True, enforce_eager=True,
                 max_model_len=64, max_num_seqs=1, max_num_batched_tokens=64,
                 enable_prefix_caching=False, kv_cache_memory_bytes=1 << 26,
                 gpu_memory_utilization=0.01)
    sampling = SamplingParams(max_tokens=1, prompt_logprobs=0, detokenize=False)
    request = LoRARequest("fit", 1, f"{directory}/adapter")
    (output,) = engine.generate({"prompt_token_ids": ids}, sampling, lora_request=request)
    found = [row[token].logprob for row, token in zip(output.prompt_logprobs[1:], ids[1:])]
    pathlib.Path(directory, "served.json").write_text(json.dumps(found))

for directory in sys.argv[2:]:  # Forking saves the imports.
    arguments = (directory, json.loads(sys.argv[1]))
    process = multiprocessing.get_context("fork").Process(target=serve, args=arguments)
    process.start()
    process.join()
    assert process.exitcode == 0, directory
"""


def fit_adapter(model, base, rank, rows=None):
    rows = rows or two_teachers(model, base, count=8)
    target = model.parent / "adapter"
    fit = AdapterFit(model=str(model), base=str(base), rank=rank, rows=rows, target=target)
    fit.run(Ranks())
    return fit


def with_peft(base, directory):
    """Load an adapter. PEFT warns of missing tensors, which fails a test."""
    return peft.PeftModel.from_pretrained(read_model(base), directory)


@torch.no_grad()
def logprobs(model):
    return model(input_ids=IDS).logits[0].log_softmax(-1)


@pytest.mark.parametrize(
    ("name", "corrects_stream"),
    [("granite", True), pytest.param("olmo2_untied", False, marks=pytest.mark.extended)],
)
def test_the_adapter_that_peft_loads_matches_a_dense_float64_solve(tmp_path, name, corrects_stream):
    base = small_model(name, tmp_path)
    model = fine_tuned(base, tmp_path / "model")
    rows = [Teacher(path=str(model), rows=distinct_rows(n), weight=1.0 + n) for n in range(2)]
    found = with_peft(base, fit_adapter(model, base, 4, rows).target).merge_and_unload()
    expected = dense_fit(
        rows,
        ridge=RIDGE,
        first_token_weight=FIRST_TOKEN_WEIGHT,
        prior_count=PRIOR_COUNT,
        corrects_stream=corrects_stream,
        adapter=(base, 4),
    )
    torch.testing.assert_close(
        found.double().state_dict(), expected.state_dict(), atol=1e-4, rtol=0
    )


@pytest.mark.parametrize("shape", [(3, 9), (9, 3)])
def test_an_update_of_a_lower_rank_is_kept_exactly(shape):
    update = torch.randn(shape, dtype=torch.float64)
    factor = torch.eye(shape[1], dtype=torch.float64).cumsum(0)
    for one in (update, 0 * update):
        factors = truncate(one, factor, 5, torch.float64)
        assert factors.up_OR.shape[1] == len(factors.down_RI) == 5
        torch.testing.assert_close(factors.up_OR @ factors.down_RI, one)


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_model_that_peft_merged_gets_its_adapter_back(tmp_path, name):
    base = small_model(name, tmp_path)
    torch.manual_seed(0)
    # Gemma 4's keys may also be its values, and then get no adapter.
    targets = r"(?!.*(visual|vision|audio|k_proj)).*(attn|mlp)\.(\w+_proj\w*|\w+_linear)"
    settings = peft.LoraConfig(r=2, lora_alpha=1, target_modules=targets, init_lora_weights=False)
    merged = peft.get_peft_model(read_model(base), settings).merge_and_unload()
    merged.save_pretrained(tmp_path / "model")
    wanted = logprobs(merged)
    assert kl(wanted, logprobs(read_model(base))) > 1e-3
    fit = fit_adapter(tmp_path / "model", base, 3)
    torch.testing.assert_close(logprobs(with_peft(base, fit.target)), wanted, atol=1e-3, rtol=0)


@torch.no_grad()
def with_plain_svd(base, model, rank):
    """Return the base model plus the largest singular values of each projection's difference."""
    result = read_model(base)
    wanted = read_model(model).state_dict()
    for name, weight in result.named_parameters():
        if name.endswith("_proj.weight"):
            left, values, right = torch.linalg.svd(wanted[name] - weight, full_matrices=False)
            weight += (left[:, :rank] * values[:rank]) @ right[:rank]
    return result


@torch.no_grad()
def answer_logprobs(model, rows):
    """Return the log-probs at the positions that predict the rows' answers."""
    logits = [
        model(input_ids=torch.tensor([row.token_ids])).logits[0, row.prompt_length - 1 :]
        for row in rows
    ]
    return torch.cat(logits).log_softmax(-1)


def test_the_adapter_is_closer_to_the_model_than_plain_svd_on_unseen_rows(tmp_path):
    base = small_model("qwen3_untied", tmp_path)
    model = fine_tuned(base, tmp_path / "model")
    fitted = fit_adapter(model, base, 8, two_teachers(model, base)).target
    rows = random_rows(DOMAIN_IDS, 6, seed=1) + random_rows(GENERAL_IDS, 6, seed=1)
    wanted = answer_logprobs(read_model(model), rows)
    ours = kl(wanted, answer_logprobs(with_peft(base, fitted), rows))
    plain = kl(wanted, answer_logprobs(with_plain_svd(base, model, 8), rows))
    assert ours < plain / 2


@pytest.mark.usefixtures("asked")
def test_a_failed_adapter_leaves_the_model_and_a_rerun_fits_only_the_adapter(
    chat, tmp_path, monkeypatch, capsys
):
    target = tmp_path / "out/fit"
    words = ["convert", "fit", *chat.arguments(target), "--rounds", "1", SINGLE_PROMPTS]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(adapter, "write_adapter", lambda *_: os.write(-1, b""))
        assert run_cli(*words, "--adapter-rank", "2") == 2
    assert f"{target} is complete" in capsys.readouterr().err
    monkeypatch.setattr(rounds, "solve_model", None)
    assert run_cli(*words, "--adapter-rank", "4") == 0
    assert capsys.readouterr().out.split()[-2:] == [str(target), str(target / "adapter")]
    assert list(target.parent.iterdir()) == [target]
    assert with_peft(chat.base, target / "adapter").peft_config["default"].r == 4
    tokenizers = map(AutoTokenizer.from_pretrained, (target, target / "adapter"))
    assert len({tokenizer.chat_template for tokenizer in tokenizers}) == 1


def test_a_general_weight_of_zero_copies_the_specialist_and_fits_only_its_adapter(
    chat, tmp_path, asked, monkeypatch, capsys
):
    torch.manual_seed(0)
    settings = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
    merged = peft.get_peft_model(read_model(chat.base), settings).merge_and_unload()
    specialist = shutil.copytree(chat.base, tmp_path / "specialist")
    merged.save_pretrained(specialist)
    target = tmp_path / "out/fit"
    target.mkdir(parents=True)  # An empty directory is no model.
    words = ["convert", "fit", *replace(chat, specialist=specialist).arguments(target)]
    words += ["--general-weight", "0", "--adapter-rank", "3", SINGLE_PROMPTS]
    monkeypatch.setattr(rounds, "solve_model", None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(adapter, "write_adapter", lambda *_: os.write(-1, b""))
        assert run_cli(*words) == 2
    assert f"{target} is complete" in capsys.readouterr().err
    written = (target / "model.safetensors").stat().st_mtime_ns

    assert run_cli(*words) == 0
    assert capsys.readouterr().out.split()[-2:] == [str(target), str(target / "adapter")]
    assert asked == ["base"]  # The adapter is fitted on general rows too, which are answered once.
    assert (target / "model.safetensors").stat().st_mtime_ns == written
    assert list(target.parent.iterdir()) == [target]
    assert_same(read_all(target), read_all(specialist))
    wanted = logprobs(merged)
    assert kl(wanted, logprobs(read_model(chat.base))) > 1e-3
    found = logprobs(with_peft(chat.base, target / "adapter"))
    torch.testing.assert_close(found, wanted, atol=1e-3, rtol=0)

    assert run_cli(*words) == 2
    assert "already exists" in capsys.readouterr().err
    assert list(target.parent.iterdir()) == [target]


@pytest.mark.usefixtures("asked")
def test_a_fitted_model_is_not_taken_for_the_copy_of_its_specialist(chat, tmp_path, capsys):
    words = ["convert", "fit", *chat.arguments(tmp_path / "fit"), "--rounds", "1", SINGLE_PROMPTS]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AdapterFit, "run", lambda *_: os.write(-1, b""))
        assert run_cli(*words, "--adapter-rank", "2") == 2
    assert run_cli(*words, "--adapter-rank", "2", "--general-weight", "0") == 2
    assert "already exists" in capsys.readouterr().err


@pytest.mark.usefixtures("asked")
def test_what_vllm_cannot_serve_is_rejected_before_any_work(chat, tmp_path, capsys):
    mixture = str(small_model("qwen3_moe", tmp_path))
    assert "mixture of experts" in adapter_problem(mixture, mixture)
    specialist = fine_tuned(chat.base, tmp_path / "specialist")
    tokenizer = AutoTokenizer.from_pretrained(specialist)
    tokenizer.add_tokens(["<diagnosis>"])
    tokenizer.save_pretrained(specialist)
    model = read_model(specialist)
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    model.save_pretrained(specialist)
    before = sorted(tmp_path.iterdir())
    fit = ["convert", "fit", *replace(chat, specialist=specialist).arguments(tmp_path / "out")]
    recover = ["recover", specialist, "--base", chat.base, "--domain", chat.domain, "ifeval=0"]
    recover += ["--output", tmp_path / "out", "--gpus", "0"]
    for words, message in (
        ([*fit, "--adapter-rank", "8"], "<diagnosis>"),
        ([*fit, "--adapter-rank", "513"], "513"),
        ([*fit, "--adapter-rank", "8", "--general-weight", "0"], "<diagnosis>"),
        ([*recover, "--adapter-rank", "8"], "<diagnosis>"),
        ([*recover, "--adapter-rank", "8", "--dry-run"], "<diagnosis>"),
        ([*recover, "--adapter-rank", "8", "--method", "camopd"], "<diagnosis>"),
    ):
        assert run_cli(*map(str, words)) == 2
        assert message in capsys.readouterr().err.partition("adapter_rank: ")[2]
    assert sorted(tmp_path.iterdir()) == before


@pytest.mark.vllm
@pytest.mark.extended
@pytest.mark.timeout(1800)
def test_vllm_serves_the_adapters_as_peft_computes_them(tmp_path):
    """SmolLM3 runs in vLLM's transformers backend, and the others each have their own layout."""
    shape = {**word_settings(), "hidden_size": 128, "vocab_size": 320, "pad_token_id": 0}
    shape |= {"num_hidden_layers": 2, "bos_token_id": 1, "eos_token_id": 2}
    names = ["qwen3", "smollm3", "phi3", "granite4", "qwen3_5", "gemma4", "gemma4_unified"]
    for name in names:
        torch.manual_seed(0)
        if name in FAMILY_MODELS:
            model = make_family(name)
        else:
            model = AutoModelForCausalLM.from_config(AutoConfig.for_model(name, **shape))
        model.save_pretrained(base := tmp_path / name / "base")
        fit_adapter(fine_tuned(base, tmp_path / name / "model", size=0.5), base, 8)
    command = [sys.executable, "-c", SERVE, json.dumps(IDS[0].tolist()), *names]
    environment = os.environ | vllm_environment(1, gpu=False)
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    for name in names:
        base = tmp_path / name / "base"
        served = torch.tensor(json.loads((tmp_path / name / "served.json").read_text()))
        expected, unadapted = (
            logprobs(model)[:-1].gather(1, IDS[0, 1:, None])[:, 0]
            for model in (with_peft(base, tmp_path / name / "adapter"), read_model(base))
        )
        assert (served - expected).norm() < 0.1 * (unadapted - expected).norm(), name


@pytest.mark.parametrize("settings", [{"tokenizer_class": "GPT2Tokenizer"}, {}])
def test_the_adapter_splits_text_as_its_model_does(settings, tmp_path):
    """Granite names GPT-2's class, which would join the digits that its own file keeps apart."""
    model = small_model("granite4", tmp_path)
    tokenizer = Tokenizer(BPE({"1": 0, "2": 1, "12": 2}, [("1", "2")]))
    tokenizer.pre_tokenizer = pre_tokenizers.Digits(individual_digits=True)
    tokenizer.save(str(model / "tokenizer.json"))
    (model / "tokenizer_config.json").write_text(json.dumps(settings))
    target = tmp_path / "adapter"
    rows = two_teachers(model, model, 2)
    AdapterFit(model=str(model), base=str(model), rank=1, rows=rows, target=target).run(Ranks())
    assert read_base_record(target).differences(model) == []
    for directory in (model, target):
        assert AutoTokenizer.from_pretrained(directory).encode("12") == [0, 1]
    (target / "chat_template.jinja").write_text("{{ messages }}")
    Tokenizer(BPE({"1": 1, "2": 0}, [])).save(str(target / "tokenizer.json"))
    other = shutil.copytree(target, tmp_path / "other")
    pin_tokenizer_class(other, model)
    assert not has_tokenizer(other)
    assert (other / "chat_template.jinja").read_text() == "{{ messages }}"
