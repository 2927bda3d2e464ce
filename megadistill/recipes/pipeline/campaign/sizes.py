"""The default amounts of a recipe's work. Those for GPUs are assumptions."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """The values that depend on the kind of device."""

    thought_tokens: int
    answer_tokens: int
    """The length limits of a thought, and of an answer about the domain."""
    general_tokens: int
    """The start of a general answer that is trained on."""
    response_tokens: int
    """The length limit of a response in on-policy training."""
    mixed_prompts: int
    domain_prompts: int
    """The prompts that the specialist writes if the user has none."""
    domain_tokens: int
    """The most tokens of domain rows that a run reads, which limits its steps on long rows."""
    camopd_batch: int
    camopd_steps: int
    test_tokens: int
    test_rows: tuple[int, int]
    """The tokens of the domain's test, and the range of its rows."""
    general_rows: int
    general_test_tokens: int
    ifeval_prompts: int
    ifeval_tokens: int


CPU_SIZES = Sizes(
    thought_tokens=1024,
    answer_tokens=256,
    general_tokens=32,
    response_tokens=64,
    mixed_prompts=384,
    domain_prompts=240,
    domain_tokens=100_000,
    camopd_batch=12,
    camopd_steps=48,
    test_tokens=42_000,
    test_rows=(96, 512),
    general_rows=32,
    general_test_tokens=96,
    ifeval_prompts=64,
    ifeval_tokens=256,
)
GPU_SIZES = Sizes(
    thought_tokens=16384,
    answer_tokens=4096,
    general_tokens=512,
    response_tokens=1024,
    mixed_prompts=12288,
    domain_prompts=8000,
    domain_tokens=40_000_000,
    camopd_batch=256,
    camopd_steps=120,
    test_tokens=4_000_000,
    test_rows=(256, 2048),
    general_rows=256,
    general_test_tokens=512,
    ifeval_prompts=541,
    ifeval_tokens=4096,
)
