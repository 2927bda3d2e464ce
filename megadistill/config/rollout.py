"""The `rollout` section: the vLLM engines of a run, sampling parameters and weight sync."""

from collections.abc import Iterator
from typing import Literal

from pydantic import Field

from megadistill.config.fields import Config, Fraction, NaturalInt, PositiveFloat, PositiveInt
from megadistill.config.long_tail import LongTailConfig

UNTEMPERED = {"temperature": 1.0, "top_p": 1.0, "top_k": 0}
"""The sampling settings that leave a model's distribution unchanged."""


class CarryConfig(Config):
    """Settings for partial rollouts (`rollout.tail: carry`)."""

    after: Fraction = 0.9
    """Fraction of a step's sequences that must finish before the rest are carried over."""
    max_carries: PositiveInt = 2
    """Maximum number of times that a sequence is carried over. Then the step waits for it."""


class RolloutConfig(LongTailConfig):
    """The vLLM engines that sample the student's responses."""

    engines: PositiveInt = 1
    """Number of engines."""
    dispatch: Literal["round_robin", "queue"] = "round_robin"
    """How prompts are assigned to engines.

    With `round_robin`, prompt i goes to engine i mod n and scoring waits for all engines. This
    keeps CPU runs deterministic even in bf16, where results depend on which sequences are batched
    together.

    With `queue`, which is meant for GPUs, any engine that has fewer than `max_num_seqs` sequences
    takes the next prompt, starting with the prompts whose previous responses were longest. Finished
    responses are scored while the rest are sampled, unless the engines are colocated.
    """
    threads: NaturalInt = 1
    """CPU threads per engine in CPU runs. 0 divides a node's cores among its engines."""
    placement: Literal["dedicated", "split", "colocated"] = "dedicated"
    """Engine placement: on their own nodes (`dedicated`), on their own GPUs of the trainers'
    nodes (`split`), or on the trainers' GPUs (`colocated`), where they sleep during training
    unless everything fits.
    """
    max_tokens: PositiveInt = 32768
    """Maximum length of a response, in tokens."""
    temperature: PositiveFloat = 1.0
    """Sampling temperature. The trainer scores the student at temperature 1 and over the whole
    vocabulary. Another temperature, `top_p` or `top_k` therefore makes the rollouts off-policy,
    which `algorithm.importance` corrects. The engines are then checked in a trial at startup with
    the default settings, instead of on the first batch.
    """
    top_p: Fraction = 1.0
    """Nucleus sampling threshold. 1 disables it."""
    top_k: NaturalInt = 0
    """Top-k sampling limit. 0 disables it."""
    max_model_len: PositiveInt | None = None
    """Context length of the engines, in tokens. Defaults to `data.max_prompt_tokens` plus
    `max_tokens`.
    """
    weight_sync: Literal["auto", "broadcast", "ipc", "files"] = "auto"
    """How updated weights reach the engines.

    `broadcast` sends them over NCCL, or Gloo on CPUs. A colocated worker on the first trainer's GPU
    gets them through CUDA IPC. With `ipc`, all workers do, which requires a single node. `files`
    writes them to the run directory. That is slower, but needs less GPU memory. `auto` is
    `broadcast`.
    """
    replay_routing: bool = False
    """Routing replay for MoE students (arXiv:2510.11370): score and train each token with the
    experts that the engine chose for it, instead of routing it again.
    """
    max_staleness: NaturalInt = 0
    """Asynchronous rollouts. 0 is strictly on-policy. With n > 0, the engines receive new weights
    every n steps and sample the next n batches while the trainer takes n steps, so each batch is 1
    to n steps off-policy. With `tail: carry`, they instead receive weights after every step, while
    they sample, and start each step's prompts at most n steps early.
    """
    tail: Literal["wait", "carry"] = "wait"
    """Handling of a step's longest responses. `wait` waits for them. `carry` enables
    partial rollouts: they continue, with newer weights, in the next step that draws from their
    pool, and each token keeps the log-prob that it was sampled with. With `max_staleness`, they
    keep being sampled until that step.
    """
    carry: CarryConfig = Field(default_factory=CarryConfig)
    start_timeout_s: PositiveInt = 900
    """Time limit for an engine to start, in seconds."""
    timeout_s: PositiveInt = 3600
    """Time limit for one batch of rollouts or one weight sync, in seconds. With both `tail: carry`
    and `max_staleness`, it limits how long the trainer waits for one step's rollouts. It also
    limits each wait for a served teacher's scores.
    """

    @property
    def is_continuous(self) -> bool:
        """Whether the engines sample without pause, across steps and weight syncs."""
        return self.tail == "carry" and self.max_staleness > 0

    @property
    def off_policy_settings(self) -> str:
        """The settings that make the engines sample from another distribution than the student's,
        as text for a message. It is empty if there are none.
        """
        return ", ".join(
            f"rollout.{name}={getattr(self, name):g}"
            for name, value in UNTEMPERED.items()
            if getattr(self, name) != value
        )

    @property
    def sync_every(self) -> int:
        """The number of steps between two weight syncs."""
        return 1 if self.is_continuous else max(self.max_staleness, 1)

    def contradictions(self) -> Iterator[str]:
        if self.tail == "carry" and self.replay_routing:
            yield "tail: found carry, which cannot be combined with replay_routing"
