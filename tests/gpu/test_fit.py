"""The closed-form fit on two emulated GPUs, against the fit on a CPU."""

import gc
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

from megadistill.models.convert.merging import merge_linear
from megadistill.models.convert.peft_files import merge_adapter
from megadistill.recipes.fit import chunks
from megadistill.recipes.fit.estimate import CHUNK_TOKENS
from megadistill.recipes.fit.mistakes import largest_divergences
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import Teacher, TokenRow
from megadistill.recipes.fit.scratch import LIMIT_VARIABLE
from tests.gpu.conftest import emulated_gpus
from tests.helpers.shared_jobs import needed_jobs
from tests.models.convert.conftest import read_all
from tests.models.megatron.worlds import run_world
from tests.recipes.fit.chat_models import SINGLE_PROMPTS, divergence, questions, write_chat_models
from tests.recipes.fit.models import fine_tuned, fit, kl, logprobs, small_model, two_teachers
from tests.tiers import in_tiers

pytestmark = [pytest.mark.emulated, pytest.mark.multi, pytest.mark.slow, pytest.mark.timeout(1500)]

FAMILIES = {
    "qwen2_moe": {},
    # Triton's interpreter is slow, and runs the kernels once for each head and row.
    "qwen3_5": {
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 1,
        "linear_num_value_heads": 2,
    },
    "gemma4_shared": {},
}
"""Experts, Gated DeltaNet, and Gemma 4 with shared keys and per-layer embeddings."""
DENSE = "qwen3_untied"
ROWS = 6


def teachers_of(directory, name):
    return two_teachers(directory / f"{name}-tuned", directory / name, ROWS)


def peak_bytes(directory, count, device):
    """Fit on one GPU, on rows that fill whole chunks, and return its peak memory."""
    rows = tuple(TokenRow((10 + n, *range(20, 35)), 8) for n in range(count))
    paths = (directory / f"{DENSE}-tuned", directory / DENSE)
    gc.collect()  # The models of an earlier fit still hold their rotary frequencies.
    torch.cuda.reset_peak_memory_stats()
    teachers = [Teacher(path=str(path), rows=rows, weight=1.0) for path in paths]
    fit(teachers, directory / f"peak-{device.index}" / str(count), Ranks(device=device))
    return torch.cuda.max_memory_allocated()


def fit_on_gpus(directory, families):
    ranks = Ranks(dist.get_rank(), 2, torch.device("cuda", dist.get_rank()))
    CHUNK_TOKENS["cuda"] = chunks.PACKED_TOKENS = 32
    peaks = [peak_bytes(directory, count, ranks.device) for count in (8, 80)]
    CHUNK_TOKENS["cuda"] = 96
    divergences = {}
    for name in families:
        specialist, base = teachers_of(directory, name)
        fit([specialist, base], directory / "gpu" / name, ranks)
        divergences[name] = largest_divergences(specialist.path, directory / name, base.rows, ranks)
    return peaks, divergences


@pytest.fixture(scope="module")
def fitted(tmp_path_factory, request):
    families = [one["name"] for one in needed_jobs(request).get("families", ())]
    directory = tmp_path_factory.mktemp("fit")
    for name in (*families, DENSE):
        base = small_model(name, directory, torch.bfloat16, **FAMILIES.get(name, {}))
        fine_tuned(base, directory / f"{name}-tuned")
    with emulated_gpus(directory / "gpus", 2, ["tests.gpu.thresholds"]):
        return directory, *run_world(fit_on_gpus, 2, directory, families, timeout_s=1200)


@pytest.mark.parametrize("name", in_tiers(FAMILIES, extended=["qwen3_5", "gemma4_shared"]))
@pytest.mark.needs("families")
def test_two_gpus_in_bf16_fit_as_well_as_a_cpu_in_fp32(fitted, name):
    directory, _, divergences = fitted
    specialist, base = teachers_of(directory, name)
    fit([specialist, base], directory / "cpu" / name)
    merge_linear([specialist.path, base.path], directory / "average" / name)
    for teacher in (specialist, base):
        wanted = logprobs(teacher.path, teacher.rows)
        gpu, cpu, average = (
            kl(wanted, logprobs(directory / kind / name, teacher.rows))
            for kind in ("gpu", "cpu", "average")
        )
        assert average - gpu > 0.9 * (average - cpu) > 0
    expected = largest_divergences(specialist.path, directory / name, base.rows, Ranks())
    assert divergences[name] == pytest.approx(expected, rel=0.2)


def test_ten_times_the_tokens_need_no_more_gpu_memory(fitted):
    few, many = fitted[1]
    assert 0 < many <= few


@pytest.mark.vllm
def test_the_command_samples_and_fits_on_all_gpus(tmp_path, monkeypatch):
    monkeypatch.setenv(LIMIT_VARIABLE, "0.0001")  # Most activations spill to disk.
    chat = write_chat_models(tmp_path)
    words = [
        "convert",
        "fit",
        *chat.arguments(tmp_path / "out/fit"),
        "--rounds",
        "2",
        "--adapter-rank",
        "16",
        SINGLE_PROMPTS,
    ]
    with emulated_gpus(tmp_path / "gpus", 2, ["tests.gpu.thresholds"]):
        command = [sys.executable, "-m", "megadistill", *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout == f"{tmp_path / 'out/fit'}\n{tmp_path / 'out/fit/adapter'}\n"
    assert done.stderr.count("Round 2 of 2, on 2 ranks") == 1
    assert list((tmp_path / "out").iterdir()) == [tmp_path / "out/fit"]
    average = merge_linear([chat.specialist, chat.base], tmp_path / "average")
    unseen = questions(220)[200:]
    before, after = (
        divergence(chat.specialist, m, unseen) for m in (average, tmp_path / "out/fit")
    )
    assert after < before
    adapted = merge_adapter(tmp_path / "out/fit/adapter", tmp_path / "adapted")
    errors = [divergence(tmp_path / "out/fit", model, unseen) for model in (adapted, chat.base)]
    assert errors[0] < errors[1]
    # Only a GPU, which computes in bf16, leaves fp32 weights that are bf16 numbers.
    weight = read_all(tmp_path / "out/fit")["model.layers.0.mlp.up_proj.weight"]
    assert torch.equal(weight, weight.bfloat16().float())
