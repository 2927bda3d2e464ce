"""The rollout engines of a run: how many, where, how they sample, and how new weights reach them."""

from collections.abc import Iterator
from typing import Literal

from pydantic import Field

from megadistill.config.fields import Config, Fraction, NaturalInt, PositiveFloat, PositiveInt
from megadistill.config.inference import EngineConfig


class CarryConfig(Config):
    """What `rollout.tail: carry` leaves to later steps."""

    after: Fraction = 0.9
    """Share of a step's sequences that have to be finished."""
    most: PositiveInt = 2
    """How often a sequence is carried over; after that its step waits for it."""


class RolloutConfig(EngineConfig):
    """vLLM engines that sample the student's responses."""

    engines: PositiveInt = 1
    """Number of engines; `dealing` says which gets which prompt."""
    dealing: Literal["turns", "queue"] = "turns"
    """`turns`: prompt i goes to engine i mod n, and scoring waits for all, so that a CPU repeats every bit
    in bf16, too, whose sums depend on what is computed together. `queue`, for GPUs: whoever has fewer than
    `max_num_seqs` takes the next, first those whose last response was longest, and what has finished is
    scored while the rest is sampled, unless engines have the trainers' GPUs."""
    threads: NaturalInt = 1
    """CPU threads of one engine (only used without a GPU); 0: as `parallel.threads`, among engines."""
    placement: Literal["dedicated", "split", "colocated"] = "dedicated"
    """Own nodes, own GPUs on the trainers' nodes, or the trainers' GPUs with sleep and wake."""
    max_tokens: PositiveInt = 32768
    """Cap on response tokens."""
    temperature: PositiveFloat = 1.0
    top_p: Fraction = 1.0
    top_k: NaturalInt = 0
    """0 switches top-k sampling off."""
    max_model_len: PositiveInt | None = None
    """Context length of the engine in tokens; absent: prompt cap + response cap."""
    publish: Literal["auto", "broadcast", "ipc", "files"] = "auto"
    """How new weights reach the engines: `broadcast` sends them from memory to memory, by NCCL or on
    a CPU by gloo; with `ipc` engines copy them out of the first trainer's memory, on one node, also where
    they share its GPU (not yet run on GPUs); `files` writes them below the run directory. `auto` is
    `broadcast` unless engines share the trainers' GPUs, where NCCL cannot, and then `files`."""
    replay_routing: bool = False
    """A student with experts is scored and trained with those that the engine chose for each token, not with
    its routers' own choice (arXiv:2510.11370)."""
    max_staleness: NaturalInt = 0
    """0: strictly on-policy; n: engines get new weights every n steps and sample the next n batches
    together while the trainer takes so many steps; a batch is trained on 1 to n steps later."""
    tail: Literal["wait", "carry"] = "wait"
    """`carry`: sequences that are unfinished when most are done go on in the next step with prompts of
    their pool, under its weights; each token keeps the log-probability under those that sampled it."""
    carry: CarryConfig = Field(default_factory=CarryConfig)
    start_timeout_s: PositiveInt = 900
    """Seconds an engine may take to load before the run gives up."""
    timeout_s: PositiveInt = 3600
    """Seconds one batch of rollouts or one weight update may take."""

    def contradictions(self) -> Iterator[str]:
        if (self.publish, self.placement) == ("broadcast", "colocated"):
            yield (
                "publish: found broadcast with placement colocated, expected ipc or files: NCCL "
                "sends between GPUs, not within one"
            )
        if self.tail == "carry" and (self.max_staleness or self.replay_routing):
            yield "tail: found carry, expected wait with max_staleness or replay_routing"
