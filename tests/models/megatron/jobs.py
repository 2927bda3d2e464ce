"""What each test world measures: layouts and models for parity, layouts for resuming.

One world of each size does all the jobs of a test file, which saves starting further worlds.
"""

import math

from tests.models.megatron import sharded
from tests.models.megatron.adapting import compare_adapted, resume_adapted
from tests.models.megatron.following import Case, follow
from tests.models.megatron.passes import compare_passes
from tests.models.megatron.ranks import Layout, compare, overlapped, select
from tests.models.megatron.resuming import HANDED_OVER, Job, save_then_load_all, take_over

ALL = ("qwen3_untied", "qwen2_tied", "llama3_untied", "llama_tied")
SOME = ("qwen3_untied", "qwen2_tied")
OTHERS = ("llama3_untied", "llama_tied")
MIXTURES = ("qwen3_moe", "qwen2_moe")

LAYOUTS: dict[str, tuple[Layout, tuple[str, ...]]] = {
    "one": ({}, (*ALL, "mistral_untied", "ministral_untied", "olmo2_untied", *MIXTURES)),
    "tp2 sp, whole experts": ({"tp": 2, "sequence_parallel": True}, ("qwen3_moe",)),
    "tp2 sp ep2": ({"tp": 2, "sequence_parallel": True, "ep": 2}, ("qwen2_moe",)),
    "dp2 ep2": ({"dp": 2, "ep": 2}, ("qwen3_moe",)),
    "pp2 dp2 ep2 recomputed": ({"pp": 2, "dp": 2, "ep": 2, "recompute": "full"}, ("qwen3_moe",)),
    "one recomputed": ({"recompute": "full"}, ("qwen2_tied",)),
    "one selective": ({"recompute": "selective"}, ("llama3_untied",)),
    "tp2": ({"tp": 2}, OTHERS),
    "tp2 sp": ({"tp": 2, "sequence_parallel": True}, SOME),
    "pp2": ({"pp": 2}, ("qwen3_untied", "llama_tied", "smollm3_tied", "gemma3_tied")),
    "dp2": ({"dp": 2}, ("llama3_untied",)),
    "cp2": ({"cp": 2}, ("qwen2_tied", "qwen3_moe")),
    "tp2 pp2 sp recomputed": (
        {"tp": 2, "pp": 2, "sequence_parallel": True, "recompute": "full"},
        ("qwen2_tied",),
    ),
    "pp2 dp2": ({"pp": 2, "dp": 2}, ("qwen2_tied",)),
    "tp2 dp2 sp": ({"tp": 2, "dp": 2, "sequence_parallel": True}, ("llama_tied",)),
    "tp2 cp2 sp": (
        {"tp": 2, "cp": 2, "sequence_parallel": True},
        ("qwen3_untied", "phi3_tied", "olmo3_untied"),
    ),
    "pp2 cp2": ({"pp": 2, "cp": 2}, ("llama_tied",)),
}
_SPLIT = ("one", "tp2", "tp2 sp", "dp2", "one selective")
_DENSE = (*_SPLIT, "pp2", "cp2", "one recomputed")
_SPARSE = ("one", "tp2 sp ep2", "pp2 dp2 ep2 recomputed", "pp2", "one selective")
MATRIX: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(("gemma3_wrapped", "qwen3_vl", "ministral3", "granite", "granite4"), _DENSE),
    "gemma4": ("tp2 pp2 sp recomputed", *_DENSE),
    "gemma4_shared": _SPLIT,
    "qwen3_5": ("tp2 pp2 sp recomputed", *_SPLIT, "pp2"),
    "qwen3_5_moe": ("tp2 sp ep2", "one", "tp2 sp", "pp2", "dp2", "dp2 ep2", "one recomputed"),
    "muse_glimmer": ("tp2 pp2 sp recomputed", *_DENSE),
    **dict.fromkeys(("gpt_oss", "deepseek_v3", "glm4_moe_lite", "gemma4_moe"), (*_SPARSE, "cp2")),
    "nemotron_h": _SPARSE,
}
"""The layouts of further models."""
_USUAL = [(name, model) for name, (_, models) in LAYOUTS.items() for model in models]
_FURTHER = [(name, model) for model, names in MATRIX.items() for name in names]
CORE_PARITY = [
    *dict.fromkeys(("one", model) for _, model in _USUAL + _FURTHER),
    ("tp2 sp", "qwen3_untied"),
    ("pp2", "llama_tied"),
    ("cp2", "qwen2_tied"),
    ("dp2 ep2", "qwen3_moe"),
]
"""Every family on one rank, and four layouts that cover all axes."""
PARITY = list(dict.fromkeys(CORE_PARITY + _USUAL + _FURTHER))
_IN_CI = [
    *CORE_PARITY,
    ("one recomputed", "qwen2_tied"),
    ("one selective", "llama3_untied"),
    ("tp2", "llama_tied"),
    ("tp2 sp ep2", "qwen3_5_moe"),
    ("tp2 pp2 sp recomputed", "qwen2_tied"),
    ("tp2 cp2 sp", "olmo3_untied"),
]
EXTENDED_PARITY = [case for case in PARITY if case not in _IN_CI]

RESUMING: tuple[Job, ...] = (
    # Tied embeddings over two stages: the optimizer's buffers have padding in their middle.
    ("qwen2_tied", "fp32", ({"pp": 2, "dp": 2}, {"tp": 2, "dp": 2, "sequence_parallel": True})),
    ("qwen3_untied", "fp32", ({"tp": 2, "pp": 2}, {"dp": 4})),
    ("qwen2_tied", "bf16", ({"pp": 2, "dp": 2},)),
    (HANDED_OVER, "fp32", ({"dp": 2}, {"tp": 2})),
    ("qwen3_5_moe", "fp32", ({"tp": 2, "ep": 2, "sequence_parallel": True}, {"pp": 2})),
    # The router's bias is not trained, and the first of two stages has no experts.
    ("deepseek_v3", "fp32", ({"pp": 2}, {"tp": 2, "ep": 2, "sequence_parallel": True})),
    *(
        (name, "fp32", ({"tp": 2, "ep": 2, "sequence_parallel": True}, {"pp": 2}))
        for name in ("gpt_oss", "gemma4_moe", "nemotron_h")
    ),
    ("gemma4_shared", "fp32", ({"tp": 2}, {"dp": 2})),
    (
        "qwen3_moe",
        "fp32",
        ({"pp": 2, "dp": 2, "ep": 2}, {"tp": 2, "dp": 2, "ep": 4, "sequence_parallel": True}),
    ),
)
ADAPTED = ("one", "one recomputed", "tp2", "tp2 sp", "pp2", "dp2")
"""Layouts in which adapters are compared with those of the peft library."""
ADAPTED_FAMILIES = ("qwen3_5", "gemma4")
"""Models with other kinds of projections, whose adapters are compared at TP 2."""
IN_ONE_PASS = ("one", "tp2", "dp2")
"""Layouts in which gap and loss come from one forward."""
ADAPTED_RESUMING: tuple[Layout, ...] = ({"tp": 2, "sequence_parallel": True}, {"pp": 2}, {"dp": 2})
_SP: Layout = {"tp": 2, "sequence_parallel": True}
FOLLOWING = {
    "pp2, then cp2": Case("qwen2_tied", {"pp": 2}, {"cp": 2}),
    "dp2 ep2, then tp2 sp": Case("qwen3_moe", {"dp": 2, "ep": 2}, _SP),
    "adapters, tp2 sp, then dp2": Case("qwen2_tied", _SP, {"dp": 2}, has_adapters=True),
    "adapters, cp2, then pp2": Case("qwen2_tied", {"cp": 2}, {"pp": 2}, has_adapters=True),
    "pp2 dp2, then tp2 cp2": Case("llama_tied", {"pp": 2, "dp": 2}, _SP | {"cp": 2}),
    **{
        name: Case(name, _SP | {"ep": 2}, {"dp": 2})
        for name in ("deepseek_v3", "gpt_oss", "nemotron_h", "qwen3_5_moe")
    },
}
"""The runs with a teacher that is a moving average of the student. CI has the first three."""


def world_size(layout: Layout) -> int:
    return math.prod(layout.get(axis, 1) for axis in ("tp", "pp", "cp", "dp"))


def run_jobs(size, directory, needed):
    """Run the needed comparisons of the world of this size, on one of its ranks."""

    def cases(job):
        named = ((one["name"], one.get("model")) for one in needed[job])
        return [(n, LAYOUTS[n][0], m) for n, m in named if world_size(LAYOUTS[n][0]) == size]

    def layouts(job):
        return {name: layout for name, layout, _ in cases(job)}

    def adapted_family(model):
        return compare_adapted(directory, {"tp2 sp": LAYOUTS["tp2 sp"][0]}, model)["tp2 sp"]

    jobs = {
        "parity": lambda: compare(directory, cases("parity")),
        "passes": lambda: compare_passes(directory, layouts("passes")),
        "adapted": lambda: compare_adapted(directory, layouts("adapted")),
        "following": lambda: {
            name: follow(directory, name, FOLLOWING[name])
            for name in (one["name"] for one in needed["following"])
            if world_size(FOLLOWING[name].layout) == size
        },
    }
    if size <= 2:
        jobs["selection"] = lambda: select(directory, "qwen3_untied", "llama3_untied")
    if size == 2:
        jobs["overlapped"] = lambda: overlapped(directory, "qwen3_untied")
        jobs["adapted resuming"] = lambda: resume_adapted(directory, ADAPTED_RESUMING)
        jobs["adapted families"] = lambda: {
            one["model"]: adapted_family(one["model"]) for one in needed["adapted families"]
        }
    if size == 4:
        jobs["host growth"] = lambda: sharded.host_growth(directory, {"tp": 2, "dp": 2})
        jobs["transfers"] = lambda: [
            sharded.in_layout(directory, layout, sharded.transfers)
            for layout in ({"dp": 4}, {"cp": 2, "dp": 2})
        ]
    return {name: job() for name, job in jobs.items() if name in needed}


def run_resuming(directory, jobs, taking_over):
    """Run checkpoint jobs, and continue the handed-over run in the layouts `taking_over`."""
    return {
        "resuming": save_then_load_all(directory, jobs),
        "taken over": [take_over(directory, layout) for layout in taking_over],
    }
