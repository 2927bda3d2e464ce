"""The trainer on two emulated GPUs, under the real Transformer Engine, against transformers."""

import re
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from megadistill.commands.verify.hugging_face import measure_oracle
from megadistill.commands.verify.layers import BF16_SHARE, gaps
from megadistill.commands.verify.parity import measure_trainer
from megadistill.commands.verify.small_run import make_model, save_model
from megadistill.config.schema import BatchConfig
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.conversion import hf_to_megatron
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.gpu import activations, jobs
from tests.gpu.conftest import emulated_gpus
from tests.gpu.jobs import SP
from tests.helpers.shared_jobs import needed_jobs
from tests.models.megatron import peft_oracle, resuming
from tests.models.megatron.average_oracle import assert_follows, assert_pairs_equal
from tests.models.megatron.conftest import LENGTHS, write_references
from tests.models.megatron.depths import models_for
from tests.models.megatron.oracle import CASES
from tests.models.megatron.ranks import read_reference, run_config
from tests.models.megatron.reference import VOCAB_SIZE, random_samples
from tests.models.megatron.test_layouts import ADAPTED_LIMITS, LIMITS
from tests.models.megatron.worlds import run_world
from tests.tiers import in_tiers

pytestmark = [
    pytest.mark.emulated,
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(2100),
]

FP32 = (
    ("tp2 sp", SP, "olmo3_untied"),  # norms after the blocks, sliding windows
    ("tp2 sp ep2", SP | {"ep": 2}, "qwen2_moe"),
    ("pp2 recomputed", {"pp": 2, "recompute": "full"}, "qwen2_tied"),
)
"""Every loss and two optimizer steps. fp32 uses Transformer Engine for all but the attention."""

SAMPLES = random_samples((7, 30, 12, 33))
PROMPTED = [
    replace(one, span=replace(one.span, token_ids_N=np.r_[5:30, one.span.token_ids_N].astype("i4")))
    for one in random_samples((17, 9, 26, 12))
]
SHARING = {"batch": BatchConfig(size=4, micro_batch_tokens=96, share_prefixes=True)}
LARGE = {
    name: (name, SP | {"ep": 2}, SHARING, PROMPTED)
    for name in ("gpt_oss", "deepseek_v3", "glm4_moe_lite", "gemma4_moe", "nemotron_h")
} | {"muse_glimmer": ("muse_glimmer", SP, SHARING, PROMPTED)}
"""The largest families in bf16, with a shared prefix that is longer than their sliding windows."""
BF16 = {
    "tp2 sp, Triton head": ("qwen3_untied", SP, {"head": "auto"}, SAMPLES),
    "pp2, sliding windows": ("gemma3_tied", {"pp": 2}, {}, SAMPLES),
    "tp2 sp, shared keys, Triton soft cap": ("gemma4_shared", SP, {"head": "auto"}, SAMPLES[:1]),
    "tp2 sp, Gated DeltaNet": ("qwen3_5", SP, {}, SAMPLES[:2]),
    "cp2": ("shallow", {"cp": 2}, {}, random_samples((900, 30))),
    "ep2, fused permutation": ("one_moe_layer", {"ep": 2}, {}, random_samples((4, 3))),
}
"""Model, layout, settings and samples. The long sample reaches all four context-parallel chunks."""
FAMILIES = [case.name for case in CASES if case.name not in ("llama_tied", "qwen3_untied")]
FP8 = {
    name: (name, SP, {"precision": "fp8_current"}, random_samples((30, 19))) for name in FAMILIES
}
# Every dimension of this model holds whole blocks, so the sequence is gathered in FP8.
FP8["qwen3 blockwise"] = ("whole_blocks", SP, {"precision": "fp8_blockwise"}, SAMPLES)
FP8_RESUMED = {"qwen2_tied": SP, "qwen2_moe": SP | {"ep": 2}}
ON_CPU = {"fp8_current": "fp8_emulated", "fp8_blockwise": "fp8_emulated_blockwise"}


def write_wide_heads(models):
    window = {"use_sliding_window": True, "sliding_window": 5, "max_window_layers": 0}
    model = make_model("qwen3", vocab_size=VOCAB_SIZE, num_hidden_layers=1, head_dim=256, **window)
    save_model(model, models / "wide_heads")


@pytest.fixture(scope="module")
def measured(models, tmp_path_factory, request):
    needed = needed_jobs(request)
    names = {job: [one["name"] for one in needed.get(job, ())] for job in ("fp32", "bf16", "fp8")}
    resumed = [one["model"] for one in needed.get("fp8 resumed", ())]
    cases = (
        [case for case in FP32 if case[0] in names["fp32"]],
        {name: BF16[name] for name in names["bf16"]},
        {name: FP8[name] for name in names["fp8"]},
        {one["name"]: LARGE[one["name"]] for one in needed.get("large", ())},
        [(model, "fp8_current", (FP8_RESUMED[model],)) for model in resumed],
    )
    for _, layout, model in cases[0]:
        write_references(models_for(models, layout), [model])
    single_stage = models_for(models, SP)
    write_references(single_stage, resumed)
    shape = {"vocab_size": VOCAB_SIZE, "num_hidden_layers": 1}
    save_model(make_model("qwen3_moe", **shape), single_stage / "one_moe_layer")
    blocks = {"hidden_size": 256, "intermediate_size": 256, "head_dim": 64}
    save_model(make_model("qwen3", **shape, **blocks), single_stage / "whole_blocks")
    save_model(make_model("qwen3", **shape | activations.SHAPE), models / "narrow_8b")
    write_wide_heads(models)
    peft_oracle.write_reference(single_stage, "qwen2_tied", LENGTHS)
    for name in jobs.CONVERTED:
        hf_to_megatron(models / name, models / f"{name}.converted")
    trainer = MegatronTrainer(run_config(models / "qwen3_untied", {}))
    resuming.train(trainer, models, "qwen3_untied", 1)
    trainer.save(models / "cpu.checkpoint", {})
    trainer.close()
    with emulated_gpus(tmp_path_factory.mktemp("gpus"), 2):
        return run_world(jobs.run_needed, 2, models, set(needed), *cases, timeout_s=2000)


@pytest.mark.needs("cpu workarounds", "idle rank")  # The second one builds a trainer first.
def test_no_workaround_for_cpus_is_active(measured):
    assert measured["cpu workarounds"] == []


@pytest.mark.parametrize(
    ("name", "model"),
    in_tiers([(name, model) for name, _, model in FP32], extended=[("tp2 sp ep2", "qwen2_moe")]),
)
@pytest.mark.needs("fp32")
def test_fp32_agrees_with_transformers(name, model, measured):
    found = measured["fp32"][name, model]
    assert found.keys() == LIMITS.keys()
    assert not {what: gap for what, gap in found.items() if not gap <= LIMITS[what]}


@pytest.mark.parametrize("name", BF16)
@pytest.mark.needs("bf16")
def test_bf16_is_about_as_close_to_fp32_as_bf16_in_transformers(name, measured, models):
    model, layout, _, samples = BF16[name]
    assert_close_in_bf16(measured["bf16"][name], models_for(models, layout) / model, samples)


@pytest.mark.parametrize(
    "name", in_tiers(LARGE, extended=["glm4_moe_lite", "gemma4_moe", "nemotron_h"])
)
@pytest.mark.needs("large")
def test_every_gradient_of_a_large_family_is_close_to_that_of_transformers(name, measured, models):
    """In bf16, some tokens get other experts. A wrong layer is off by far more than that."""
    exact = measure_oracle(models_for(models, SP) / name, PROMPTED, torch.float32, "cpu")
    found = measured["large"][name]
    assert np.median(abs(found.logprobs - exact.logprobs)) < 0.02
    assert found.gradients.keys() == exact.gradients.keys()
    errors, sizes = Counter(), Counter()
    for key, expected in exact.gradients.items():
        kind = re.sub(r"experts\.\d+", "experts", key)  # One expert may have hardly any tokens.
        if ".router." in key or ".gate." in key:
            # The last router learns only from the 42 scored tokens. In gpt-oss, two of them choose
            # an expert by a margin of one bf16 step.
            kind = re.sub(r"layers\.\d+", "layers", kind)
        errors[kind] += np.square(found.gradients[key] - expected).sum()
        sizes[kind] += np.square(expected).sum()
    assert not {
        kind: errors[kind] / sizes[kind] for kind in sizes if errors[kind] > sizes[kind] / 4
    }


def assert_close_in_bf16(found, model_dir, samples):
    exact = measure_oracle(model_dir, samples, torch.float32, "cpu")
    theirs = gaps(measure_oracle(model_dir, samples, torch.bfloat16, "cpu"), exact, samples)
    ours = gaps(found, exact, samples)
    assert ours["log-probs"] <= BF16_SHARE * theirs["log-probs"]
    assert ours["gradient"] <= BF16_SHARE * theirs["gradient"]


@pytest.mark.parametrize(
    "name", in_tiers(FP8, extended=set(FAMILIES) - {"qwen2_tied", "qwen3_moe"})
)
@pytest.mark.needs("fp8")
def test_fp8_is_about_as_far_from_fp32_as_rounding_in_plain_torch(name, measured, models):
    """The CPU's precisions round the same operands, except that they leave gradients in bf16."""
    model, layout, settings, samples = FP8[name]
    model_dir = models_for(models, layout) / model
    exact = measure_oracle(model_dir, samples, torch.float32, "cpu")
    precision = ON_CPU[settings["precision"]]
    config = run_config(model_dir, {}, precision=precision, checks={"fp8_scores": True})
    expected = gaps(measure_trainer(config, samples), exact, samples)
    ours = gaps(measured["fp8"][name], exact, samples)
    for what in ("log-probs", "gradient"):
        assert 0.5 < ours[what] / expected[what] < 2, what


@pytest.mark.needs("trajectories")
def test_a_trajectory_has_the_gradient_of_its_own_tokens(measured):
    for name, error in measured["trajectories"].items():
        assert error <= torch.finfo(torch.bfloat16).eps, name


@pytest.mark.needs("adapters")
def test_adapters_agree_with_peft(measured):
    found = measured["adapters"]
    assert found.keys() == ADAPTED_LIMITS.keys()
    assert not {what: gap for what, gap in found.items() if not gap <= ADAPTED_LIMITS[what]}


@pytest.mark.parametrize(
    ("precision", "operand"),
    [("fp8_current", "Float8Tensor"), ("fp8_blockwise", "Float8BlockwiseQTensor")],
)
@pytest.mark.needs("fp8 matmuls")
def test_every_linear_layer_multiplies_in_fp8_unless_scores_are_bf16(
    precision, operand, measured, models
):
    counts = {
        name: count for (own, name), count in measured["fp8 matmuls"].items() if own == precision
    }
    # In each layer: 2 for attention, 2 for the shared expert, 2 for each of 2 local experts.
    forward = read_spec(models_for(models, SP) / "qwen2_moe").num_layers * (2 + 2 + 2 * 2)
    assert counts["score"][operand] == forward
    assert counts["step"][operand] == 3 * forward
    assert operand not in counts["bf16 score"]


@pytest.mark.needs("attention")
def test_torch_attends_where_transformer_engine_would_store_all_scores(measured):
    """The emulator has no kernels for that fallback. Grouped heads would make torch store them, too."""
    assert measured["attention"] == {
        ("bf16", (9, 0)): set(),
        ("bf16", (8, 0)): {(4, 4)},
        ("fp32", (9, 0)): {(4, 4)},
    }


@pytest.mark.needs("blackwell")
def test_wide_heads_train_on_blackwell_with_masks_of_bounded_size(measured, models):
    found = measured["blackwell"]
    assert_close_in_bf16(found["measured"], models / "wide_heads", jobs.WIDE_SAMPLES)
    assert found["mask"] == (8, 8 + 5 - 1)


@pytest.mark.needs("blackwell")
def test_the_emulator_rejects_unfused_attention_and_cudnn_with_a_mask(measured):
    assert "convert_thd_to_bshd" in measured["blackwell"]["unfused"]
    assert "NaN" in measured["blackwell"]["cudnn"]


@pytest.mark.needs("waiting")
def test_a_rank_that_is_three_broadcasts_late_gets_them_all(measured):
    values, leftover_keys = measured["waiting"]["late rank"]
    assert values == [[(0, 0), (0, 1), (0, 2)]] * 2
    assert leftover_keys == []


@pytest.mark.needs("waiting")
def test_no_rank_waits_in_nccl_while_rank_0_uses_the_engines(measured):
    found = measured["waiting"]
    assert found["probes"] == found["teacher noise"] == ["undisturbed"] * 2
    assert found["barrier"] == ["undisturbed"]
    assert "waits in NCCL (allgather_)" in found["shared_errors"][0]


@pytest.mark.needs("rope tables")
def test_no_rope_table_stays_on_the_gpu(measured):
    assert measured["rope tables"] == [False, False]


@pytest.mark.needs("idle rank")
def test_a_rank_with_one_kv_head_scores_no_token_or_one(measured):
    scores = measured["idle rank"]
    assert scores["nothing"] == []
    np.testing.assert_allclose(scores["alone"], scores["packed"], atol=0.02)


@pytest.mark.parametrize("model", in_tiers(FP8_RESUMED, extended=["qwen2_moe"]))
@pytest.mark.needs("fp8 resumed")
def test_an_fp8_run_resumes_bit_for_bit(model, measured):
    differences = measured["fp8 resumed"][model, "fp8_current"]
    assert differences == [{"weights": 0.0, "losses": 0.0, "final": 0.0}]


@pytest.mark.needs("merges")
def test_bf16_adapters_and_averages_are_merged_on_a_gpu_as_on_the_host(measured):
    checks = dict.fromkeys(("adapters", "average", "has blocks"), True)
    assert measured["merges"] == checks | {"devices": ["cpu", "cuda"]}


@pytest.mark.needs("dropout resumed")
def test_dropout_resumes_with_the_same_random_numbers(measured):
    first, resumed = measured["dropout resumed"]
    assert resumed == first


@pytest.mark.needs("from cpu")
def test_a_checkpoint_moves_from_cpus_to_gpus_and_back(measured, models):
    second, third = measured["from cpu"]
    assert second == pytest.approx(read_reference(models, "qwen3_untied").losses[1], abs=1e-5)
    assert jobs.continue_on_cpu(models) == pytest.approx(third, abs=1e-5)


@pytest.mark.needs("buckets")
def test_with_many_buckets_each_rank_writes_and_reads_only_its_share(measured):
    found = measured["buckets"]
    size = sum(found["written"])
    assert found["buckets"] >= 4
    assert max(found["written"]) < 1.1 * size / 2
    assert found["read"] < 1.1 * size
    assert found["read resharded"] < 1.1 * size
    assert found["extra memory"] < 0.02 * size


@pytest.mark.parametrize("how", ["resumed", "loaded by Megatron", "dithered in another layout"])
@pytest.mark.needs("buckets")
def test_with_many_buckets_the_weights_and_optimizer_state_are_bitwise_equal(how, measured):
    assert [equal[how] for equal in measured["buckets"]["equal"]] == [True, True]


@pytest.mark.needs("converted")
def test_megatron_loads_a_converted_checkpoint_into_transformer_engine_layers(measured):
    assert measured["converted"] == []


@pytest.mark.needs("memory")
def test_making_room_releases_the_gradients_and_the_teacher(measured, models):
    student, teacher = (
        sum(tensor.numel() for tensor in load_file(models / name / "model.safetensors").values())
        for name in ("shallow", "wide")
    )
    memory = measured["memory"]
    assert memory["released"] >= 4 * student + 2 * teacher
    assert memory[True] == memory[False]


@pytest.mark.needs("offloading")
@pytest.mark.parametrize("trained", ["adapters", "all weights"])
def test_an_offloaded_student_trains_validates_and_resumes_as_a_resident_one(measured, trained):
    resident, offloaded = measured["offloading"][trained]
    assert offloaded["results"] == resident["results"]
    first, second, resumed = offloaded["results"]["losses"]
    assert first != second == resumed


@pytest.mark.needs("offloading")
@pytest.mark.parametrize("trained", ["adapters", "all weights"])
def test_teachers_add_nothing_to_the_memory_of_an_offloaded_student(measured, trained):
    resident, offloaded = measured["offloading"][trained]
    for moment in ("loading peak", "after a step"):
        assert resident[moment] - offloaded[moment] > 0.9 * resident["model bytes"], moment
    assert offloaded["added by a teacher"] < 0.1 * resident["model bytes"]
    own = [] if trained == "adapters" else ["same"]
    assert offloaded["copies"] == [*own, "first", "second", "student"]


@pytest.mark.parametrize(
    "job",
    [
        pytest.param("following", marks=pytest.mark.needs("following")),
        *(
            pytest.param(job, marks=[pytest.mark.needs(job), pytest.mark.extended])
            for job in ("following offloaded", "following adapters")
        ),
    ],
)
def test_a_moving_teacher_is_the_dense_average_wherever_its_weights_are(job, measured):
    assert_follows(measured[job])


@pytest.mark.extended
@pytest.mark.needs("following in fp8")
def test_a_moving_teacher_quantizes_its_current_weights(measured):
    assert_pairs_equal(measured["following in fp8"])


@pytest.mark.needs("activations")
def test_the_plan_covers_the_memory_of_each_token_with_little_to_spare(measured):
    for used, planned in measured["activations"]:
        assert used <= planned < 1.1 * used


@pytest.mark.needs("offsets")
def test_triton_kernels_reach_rows_beyond_32_bit_offsets(measured):
    assert len(measured["offsets"]) == 11
    for kernel, error in measured["offsets"].items():
        assert error < 1e-5, kernel


@pytest.mark.needs("rope limit")
def test_rope_is_unfused_where_the_kernels_offsets_would_overflow(measured):
    (calls_below, fused), (calls_beyond, unfused) = measured["rope limit"]
    assert calls_below
    assert calls_beyond == [span for span in calls_below if span < max(calls_below)]
    assert abs(fused - unfused).max() < 1e-5 * abs(fused).max()


@pytest.mark.needs("sharded")
def test_values_cross_nccl_intact_between_replicas_and_within_one(measured):
    for checks, *_ in measured["sharded"]:
        assert checks == {"exchange": True, "share": True, "gather": True}


@pytest.mark.needs("sharded")
def test_device_memory_does_not_grow_with_the_number_of_micro_batches(measured):
    """One micro-batch's teacher states or top-K tables take more than 40 KiB."""
    _, (_, peaks) = measured["sharded"]
    for name, (two, four) in peaks.items():
        assert four - two < 16 * 2**10, name


@pytest.mark.parametrize("way", ["broadcast", "ipc"])
@pytest.mark.needs("weight sync")
def test_weights_reach_another_gpu_unchanged(way, measured, models):
    weights = load_file(models / "shallow" / "model.safetensors")
    expected = checksum((name, tensor.bfloat16()) for name, tensor in weights.items())
    assert measured["weight sync"][way] == [({"cuda:1"}, expected)] * 2


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        ("batch left on the host", "cpu and cuda:0"),
        ("teacher left on the host", "cpu and cuda:0"),
        ("batch on another GPU", "cuda:0 and cuda:1"),
        ("sequence lengths left on the host", "illegal memory access"),
        ("host tensor in a collective", "device type cpu"),
        ("numpy of a device tensor", "to numpy"),
        ("gradients not restored", "freed memory"),
        ("copy to the host in the forked writer", "forked subprocess"),
        ("FP8 batch not padded", "divisible by 8"),
        ("two ranks on one GPU", "Duplicate GPU"),
    ],
)
@pytest.mark.needs("mistakes")
def test_the_emulator_catches_a_planted_mistake(mistake, error, measured):
    assert error in (measured["mistakes"][mistake] or "no error")
