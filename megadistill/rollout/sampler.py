"""Rank 0's rollouts of a step: on demand, or some steps ahead of the trainer, each as it finishes."""

import math
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import torch

from megadistill.config.rollout import RolloutConfig
from megadistill.rollout.protocol import RolloutEngine
from megadistill.rollout.seeds import seed_for
from megadistill.types import Prompt, Rollout
from megadistill.weight_sync.broadcast import Sent
from megadistill.weight_sync.files import Published


class Arrivals:
    """The rollouts of one step, on their way from the engines' threads to the trainer's."""

    def __init__(self, count: int) -> None:
        """`count` is how many may come."""
        self.sampling_s = 0.0
        self.waited_s = 0.0
        self._ended = False
        self._error: BaseException | None = None
        self._count = count
        self._come = 0
        self._here: dict[int, Rollout] = {}
        self._changed = threading.Condition()

    def put(self, index: int, rollout: Rollout) -> int:
        """The response to prompt `index`; returns how many have come."""
        with self._changed:
            self._here[index] = rollout
            self._come += 1
            self._changed.notify_all()
            return self._come

    def end(self, sampling_s: float, error: BaseException | None = None) -> None:
        """There will be no more, after so many seconds; an error is raised where rollouts are awaited."""
        with self._changed:
            if not self._ended:
                self._ended, self._error, self.sampling_s = True, error, sampling_s
                self._changed.notify_all()

    def end_with(self, sampling: Future[float]) -> None:
        """The same, as the sampling ended."""
        error = sampling.exception()
        self.end(0.0 if error else sampling.result(), error)

    def wait(self, num_tokens: float = math.inf) -> dict[int, Rollout]:
        """Prompt's index -> rollout of all that are here: the rest, or so many tokens of it."""
        start = time.perf_counter()
        with self._changed:
            self._changed.wait_for(
                lambda: (
                    self._ended or (self._come < self._count and self._num_tokens() >= num_tokens)
                )
            )
            self.waited_s += time.perf_counter() - start
            if self._error is not None:
                raise self._error
            return dict(sorted(self._here.items()))

    def take(self, num_tokens: float) -> tuple[dict[int, Rollout], bool]:
        """The same, which then are here no more; and whether it was the rest."""
        with self._changed:
            found, self._here = self.wait(num_tokens), {}
            return found, self._ended

    def _num_tokens(self) -> int:
        """Of prompts and responses."""
        here = self._here.values()
        return sum(len(one.prompt.token_ids) + len(one.response_ids_R) for one in here)


class Sampler:
    """Rank 0's access to the engines, which sample in the background."""

    def __init__(
        self,
        engines: RolloutEngine,
        config: RolloutConfig,
        *,
        seed: int,
        num_steps: int,
        part_tokens: float = math.inf,
    ) -> None:
        """Colocated engines sleep whenever they neither sample nor load weights.

        `take` gives so many tokens at a time, or a little more; as a rule all at once.
        """
        self.look_ahead = config.max_staleness
        """How many steps are sampled together, while the trainer takes as many."""
        self._overlaps = self.look_ahead > 0 or part_tokens < math.inf
        self.version = 0
        """Weights version that the engines hold."""
        self._hidden_s = 0.0
        """Seconds of the last step's sampling that nobody waited for."""
        self._engines = engines
        self._seed = seed
        self._num_steps = num_steps
        self._carry = config.carry if config.tail == "carry" else None
        self._carried: list[Rollout] = []
        """What was cut and has not gone on yet."""
        self._colocated = config.placement == "colocated"
        self._part_tokens = part_tokens
        if self._colocated:
            engines.sleep()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="sampler")
        self._pending: dict[int, Arrivals] = {}

    def take(self, step: int) -> tuple[dict[int, Rollout], bool]:
        """Prompt's index -> rollout of what has finished of a step since the last call: `part_tokens` of
        it, or the rest; and whether it is the rest.

        What was carried over from earlier steps has the indices behind the prompts'.
        """
        arrivals = self._pending[step]
        found, was_rest = arrivals.take(self._part_tokens)
        if was_rest:
            del self._pending[step]
            self._hidden_s = max(arrivals.sampling_s - arrivals.waited_s, 0.0)
        return found, was_rest

    def measured(self) -> dict[str, float]:
        """What is worth logging of the last step."""
        found = {"time/rollout_hidden": self._hidden_s} if self._overlaps else {}
        return found | ({"rollout/carried": len(self._carried)} if self._carry else {})

    def aside(self, step: int, prompts: Sequence[Prompt]) -> list[Rollout]:
        """Rollouts before `step` outside the training stream, with seeds of their own."""
        return self.generate(
            prompts, [self._seed_of(-step, index, one) for index, one in enumerate(prompts)]
        )

    def generate(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], max_tokens: int | None = None
    ) -> list[Rollout]:
        """Rollouts outside the training stream, from the weights that are published now."""
        self.wait_pending()  # an engine does one thing after the other
        with self._awake():
            return self._engines.generate(
                prompts, seeds, max_tokens=max_tokens, expected_version=self.version
            )

    def publish(self, version: int, published: Published) -> None:
        """Load new weights into every engine; they echo version and checksum."""
        with self._awake():
            self._engines.publish(version, published.files, published.checksum)
        self.version = version

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """The same with weights that are in this process's memory."""
        with self._awake():
            sent = self._engines.stream(version, tensors)
        self.version = version
        return sent

    def prefetch(self, batches: Mapping[int, Sequence[Prompt]]) -> None:
        """Start sampling steps in the background, all together, unless the run ends before them.

        A step that is under way or here is not begun again.
        """
        new = {
            step: prompts
            for step, prompts in batches.items()
            if step not in self._pending and step < self._num_steps
        }
        if not new:
            return
        arrivals = {step: Arrivals(len(prompts)) for step, prompts in new.items()}
        self._pending |= arrivals
        sampling = self._thread.submit(self._sample, new, arrivals, self.version)
        for own in arrivals.values():
            sampling.add_done_callback(own.end_with)

    def wait_pending(self) -> list[Rollout]:
        """Wait for what is under way, without taking it: the rollouts of the next steps, if any, and those
        that were cut."""
        ahead = [one for own in self._pending.values() for one in own.wait().values()]
        return [*ahead, *self._carried]

    def restore_pending(self, step: int, rollouts: Sequence[Rollout], step_size: int) -> None:
        """Let `take` give these for `step` and those after it, of `step_size` rollouts each: what
        `wait_pending` returned when the run was saved."""
        self._carried = [one for one in rollouts if one.finish_reason == "cut"]
        ahead = [one for one in rollouts if one.finish_reason != "cut"]
        for start in range(0, len(ahead), step_size):
            arrivals = self._pending[step + start // step_size] = Arrivals(step_size)
            for index, rollout in enumerate(ahead[start : start + step_size]):
                arrivals.put(index, rollout)
            arrivals.end(0.0)

    def _sample(
        self,
        batches: Mapping[int, Sequence[Prompt]],
        arrivals: Mapping[int, Arrivals],
        version: int,
    ) -> float:
        """Returns the seconds that the last step took."""
        pools = {prompt.pool for own in batches.values() for prompt in own}
        carried = [one for one in self._carried if one.prompt.pool in pools]
        given: list[tuple[int, int, Prompt | Rollout]] = [
            (step, index, one) for step, own in batches.items() for index, one in enumerate(own)
        ]
        step, size = given[-1][0], len(batches[given[-1][0]])
        given += [(step, size + index, one) for index, one in enumerate(carried)]
        awaited = {position for position, (*_, one) in enumerate(given) if self._is_old(one)}
        least = math.ceil(self._carry.after * len(given)) if self._carry else math.inf
        begun = time.perf_counter()

        def finished(position: int, rollout: Rollout) -> bool:
            nonlocal begun
            step, index, _ = given[position]
            awaited.discard(position)
            num_here = arrivals[step].put(index, rollout)
            if self.look_ahead and num_here == len(batches[step]):
                arrivals[step].end(time.perf_counter() - begun)
                begun = time.perf_counter()
            return num_here >= least and not awaited

        with self._awake():
            rollouts = self._engines.generate(
                [one for *_, one in given],
                [self._seed_of(*place) for place in given],
                expected_version=version,
                finished=finished,
                step_size=size if len(batches) > 1 else None,
            )
        self._carried = [one for one in self._carried if one.prompt.pool not in pools]
        self._carried += [one for one in rollouts if one.finish_reason == "cut"]
        return time.perf_counter() - begun

    def _is_old(self, given: Prompt | Rollout) -> bool:
        """Whether it has been cut so often that its step waits for it."""
        if self._carry is None or isinstance(given, Prompt):
            return False
        versions = 1 if given.versions_R is None else len(np.unique(given.versions_R))
        return versions >= self._carry.most

    def _seed_of(self, step: int, sample: int, given: Prompt | Rollout) -> int:
        prompt = given if isinstance(given, Prompt) else given.prompt
        return seed_for(self._seed, step, prompt.id, sample)

    @contextmanager
    def _awake(self) -> Iterator[None]:
        """Let colocated engines have the GPUs' memory for the block, however it ends."""
        if not self._colocated:
            yield
            return
        self._engines.wake()
        try:
            yield
        finally:
            self._engines.sleep()
