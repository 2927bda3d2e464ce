"""The default amount of a pipeline's work, and the other sizes that a time budget may pick.

Those for GPUs are assumptions. docs/recipes.md summarizes the rules for users.
"""

from dataclasses import dataclass

DEFAULT_SIZE = "default"
SIZES = {"tiny": 1 / 9, "small": 1 / 3, DEFAULT_SIZE: 1.0, "large": 3.0}
"""The sizes among which a time budget picks, each as a multiple of the default amount of work."""
MAX_STRETCH = 3
"""The largest factor by which spare time may lengthen a run, since it repeats its prompts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Defaults:
    """The values that depend on the kind of device."""

    engine_start_s: float
    """The time to start an engine. On CPUs, it was measured with a 135M model."""
    run_start_s: float
    """The time to start and export a run, measured in the same way."""
    length_rows: int
    """The number of prompts of each kind in the length sample."""
    max_thought_tokens: int
    max_answer_tokens: int
    """The default upper bounds on the length limits of a thought and of an answer."""
    reference_tokens: int
    """The length limit of the specialist's answers to domain rows that have none."""
    domain_rows: tuple[int, int]
    """The minimum and maximum number of domain rows in a validation. Shorter rows allow more."""
    test_factor: int
    """The test's domain rows as a multiple of the validation's."""
    f1_tokens: int
    """The number of tokens at the start of an answer that token F1 scores."""
    whole_answer_tokens: int
    """The longest answers that `specialize` generates to their end."""
    general_rows: int
    general_tokens: int
    """The number of general prompts in a measurement, and the length limit of their answers."""
    ifeval_prompts: int
    ifeval_tokens: int
    """The number of IF-Eval prompts in the test, and the length limit of their answers."""
    sampled_prompt_tokens: int
    """The length limit of a prompt that a model writes."""
    sampled_domain_prompts: int
    """The number of prompts that the specialist writes if the user has none."""
    camopd_batch: int
    """The prompts in a step that trains only one branch."""
    response_tokens: int
    """The length limit of a response in on-policy training."""
    contexts_per_step: int
    """The maximum number of contexts in a step on fixed answers."""
    fixed_answer_tokens: int
    """The number of tokens at the start of a general answer that are trained on."""
    mixed_prompts: int
    """The maximum number of mixed-use prompts that the hinted teacher answers."""
    mixed_answer_tokens: int
    """The number of tokens by which such an answer may be longer than its reference."""
    training_tokens: int
    """The tokens that a recovery's run computes, for each context in a step.

    On CPUs, this is about 200 steps on labels. results/recipe/README.md compares 50 and 800.
    """
    camopd_steps: int


CPU_DEFAULTS = Defaults(
    engine_start_s=25.0,
    run_start_s=60.0,
    length_rows=12,
    max_thought_tokens=1024,
    max_answer_tokens=256,
    reference_tokens=128,
    domain_rows=(96, 512),
    test_factor=1,
    f1_tokens=96,
    whole_answer_tokens=320,
    general_rows=32,
    general_tokens=96,
    ifeval_prompts=64,
    ifeval_tokens=256,
    sampled_prompt_tokens=96,
    sampled_domain_prompts=240,
    camopd_batch=12,
    response_tokens=64,
    contexts_per_step=1,
    fixed_answer_tokens=32,
    mixed_prompts=768,
    mixed_answer_tokens=48,
    training_tokens=200_000,
    camopd_steps=48,
)
GPU_DEFAULTS = Defaults(
    engine_start_s=120.0,
    run_start_s=300.0,
    length_rows=32,
    max_thought_tokens=16384,
    max_answer_tokens=4096,
    reference_tokens=4096,
    domain_rows=(1024, 1024),
    test_factor=2,
    f1_tokens=2048,
    whole_answer_tokens=4096,
    general_rows=256,
    general_tokens=512,
    ifeval_prompts=541,
    ifeval_tokens=4096,
    sampled_prompt_tokens=256,
    sampled_domain_prompts=8000,
    camopd_batch=256,
    response_tokens=1024,
    contexts_per_step=16,
    fixed_answer_tokens=512,
    mixed_prompts=12288,
    mixed_answer_tokens=512,
    training_tokens=1_200_000,
    camopd_steps=120,
)
