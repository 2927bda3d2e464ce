"""Rank 0's rollout scheduling: synchronous, asynchronous, streamed and partial rollouts."""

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
    """A buffer that passes one step's rollouts from the engines' threads to the trainer's."""

    def __init__(self, count: int) -> None:
        """Create a buffer that expects `count` rollouts."""
        self.sampling_s = 0.0
        self.waited_s = 0.0
        self._ended = False
        self._error: BaseException | None = None
        self._count = count
        self._num_arrived = 0
        self._buffer: dict[int, Rollout] = {}
        self._changed = threading.Condition()

    def put(self, index: int, rollout: Rollout) -> int:
        """Add the rollout of prompt `index` and return how many have arrived so far."""
        with self._changed:
            self._buffer[index] = rollout
            self._num_arrived += 1
            self._changed.notify_all()
            return self._num_arrived

    def end(self, sampling_s: float, error: BaseException | None = None) -> None:
        """Mark sampling as finished after `sampling_s` seconds. `wait` raises any `error`."""
        with self._changed:
            if not self._ended:
                self._ended = True
                self._error = error
                self.sampling_s = sampling_s
                self._changed.notify_all()

    def end_with(self, sampling: Future[float]) -> None:
        """Mark sampling as finished, with the duration or the error of the `sampling` future."""
        error = sampling.exception()
        self.end(0.0 if error else sampling.result(), error)

    def wait(self, num_tokens: float = math.inf) -> dict[int, Rollout]:
        """Wait until `num_tokens` tokens are buffered or sampling ends.

        Returns the buffered rollouts by prompt index, without removing them.
        """
        start = time.perf_counter()
        with self._changed:
            self._changed.wait_for(
                lambda: (
                    self._ended
                    or (self._num_arrived < self._count and self._num_tokens() >= num_tokens)
                )
            )
            self.waited_s += time.perf_counter() - start
            if self._error is not None:
                raise self._error
            return dict(sorted(self._buffer.items()))

    def take(self, num_tokens: float) -> tuple[dict[int, Rollout], bool]:
        """Wait like `wait`, then remove and return the rollouts and whether sampling has ended."""
        with self._changed:
            rollouts = self.wait(num_tokens)
            self._buffer = {}
            return rollouts, self._ended

    def _num_tokens(self) -> int:
        """Count the prompt and response tokens in the buffer."""
        return sum(
            len(rollout.prompt.token_ids) + len(rollout.response_ids_R)
            for rollout in self._buffer.values()
        )


class Sampler:
    """Rank 0's interface to the engines, which sample in a background thread."""

    def __init__(
        self,
        engines: RolloutEngine,
        config: RolloutConfig,
        *,
        seed: int,
        num_steps: int,
        part_tokens: float = math.inf,
    ) -> None:
        """Create a sampler. Colocated engines sleep unless they are sampling or loading weights.

        `take` returns at least `part_tokens` tokens at a time, or a whole step by default.
        """
        self.look_ahead = config.max_staleness
        """Number of steps that are sampled together while the trainer runs as many steps."""
        self._overlaps = self.look_ahead > 0 or part_tokens < math.inf
        self.version = 0
        """The weights version that the engines hold."""
        self._hidden_s = 0.0
        """Seconds of the last step's sampling that overlapped with the trainer's work."""
        self._engines = engines
        self._seed = seed
        self._num_steps = num_steps
        self._carry = config.carry if config.tail == "carry" else None
        self._carried: list[Rollout] = []
        """Partial rollouts that have not been continued yet."""
        self._colocated = config.placement == "colocated"
        self._part_tokens = part_tokens
        if self._colocated:
            engines.sleep()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="sampler")
        self._pending: dict[int, Arrivals] = {}

    def take(self, step: int) -> tuple[dict[int, Rollout], bool]:
        """Return a step's newly finished rollouts by prompt index, and whether they are the last.

        Blocks until `part_tokens` tokens are available or the step is complete. Rollouts carried
        over from earlier steps are indexed after the step's own prompts.
        """
        arrivals = self._pending[step]
        rollouts, is_last = arrivals.take(self._part_tokens)
        if is_last:
            del self._pending[step]
            self._hidden_s = max(arrivals.sampling_s - arrivals.waited_s, 0.0)
        return rollouts, is_last

    def measured(self) -> dict[str, float]:
        """Return the sampler's metrics for the last step."""
        metrics = {"time/rollout_hidden": self._hidden_s} if self._overlaps else {}
        return metrics | ({"rollout/carried": len(self._carried)} if self._carry else {})

    def aside(self, step: int, prompts: Sequence[Prompt]) -> list[Rollout]:
        """Generate rollouts before `step` that are not used for training, with separate seeds."""
        return self.generate(
            prompts,
            [self._sampling_seed(-step, index, prompt) for index, prompt in enumerate(prompts)],
        )

    def generate(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], max_tokens: int | None = None
    ) -> list[Rollout]:
        """Generate rollouts that are not used for training, with the engines' current weights."""
        self.wait_pending()  # An engine handles one request at a time.
        with self._awake():
            return self._engines.generate(
                prompts, seeds, max_tokens=max_tokens, expected_version=self.version
            )

    def publish(self, version: int, published: Published) -> None:
        """Sync weights from files to every engine. The engines confirm the version and checksum."""
        with self._awake():
            self._engines.publish(version, published.files, published.checksum)
        self.version = version

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        """Sync weights from this process's memory to every engine."""
        with self._awake():
            sent = self._engines.stream(version, tensors)
        self.version = version
        return sent

    def prefetch(self, batches: Mapping[int, Sequence[Prompt]]) -> None:
        """Start sampling the given steps together in the background.

        Steps that are already pending or past the end of the run are skipped.
        """
        new_batches = {
            step: prompts
            for step, prompts in batches.items()
            if step not in self._pending and step < self._num_steps
        }
        if not new_batches:
            return
        arrivals = {step: Arrivals(len(prompts)) for step, prompts in new_batches.items()}
        self._pending |= arrivals
        sampling = self._thread.submit(self._sample, new_batches, arrivals, self.version)
        for step_arrivals in arrivals.values():
            sampling.add_done_callback(step_arrivals.end_with)

    def wait_pending(self) -> list[Rollout]:
        """Wait for background sampling, and return the prefetched and the partial rollouts.

        They are not consumed, so `take` still returns them.
        """
        ahead = [
            rollout
            for arrivals_of_step in self._pending.values()
            for rollout in arrivals_of_step.wait().values()
        ]
        return [*ahead, *self._carried]

    def restore_pending(self, step: int, rollouts: Sequence[Rollout], step_size: int) -> None:
        """Restore the rollouts that `wait_pending` returned when the checkpoint was saved.

        The complete ones are assigned to `step` and the following steps, `step_size` to each.
        """
        self._carried = [rollout for rollout in rollouts if rollout.finish_reason == "cut"]
        ahead = [rollout for rollout in rollouts if rollout.finish_reason != "cut"]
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
        """Sample the given steps and return the seconds that the last one took."""
        pools = {prompt.pool for prompts in batches.values() for prompt in prompts}
        carried = [rollout for rollout in self._carried if rollout.prompt.pool in pools]
        requests: list[tuple[int, int, Prompt | Rollout]] = [
            (step, index, prompt)
            for step, prompts in batches.items()
            for index, prompt in enumerate(prompts)
        ]
        step = requests[-1][0]
        size = len(batches[step])
        requests += [(step, size + index, rollout) for index, rollout in enumerate(carried)]
        must_finish = {
            position
            for position, (*_, item) in enumerate(requests)
            if self._reached_max_carries(item)
        }
        min_finished = math.ceil(self._carry.after * len(requests)) if self._carry else math.inf
        start = time.perf_counter()

        def finished(position: int, rollout: Rollout) -> bool:
            nonlocal start
            step, index, _ = requests[position]
            must_finish.discard(position)
            num_finished = arrivals[step].put(index, rollout)
            if self.look_ahead and num_finished == len(batches[step]):
                arrivals[step].end(time.perf_counter() - start)
                start = time.perf_counter()
            return num_finished >= min_finished and not must_finish

        with self._awake():
            rollouts = self._engines.generate(
                [item for *_, item in requests],
                [self._sampling_seed(*request) for request in requests],
                expected_version=version,
                finished=finished,
                step_size=size if len(batches) > 1 else None,
            )
        self._carried = [rollout for rollout in self._carried if rollout.prompt.pool not in pools]
        self._carried += [rollout for rollout in rollouts if rollout.finish_reason == "cut"]
        return time.perf_counter() - start

    def _reached_max_carries(self, item: Prompt | Rollout) -> bool:
        """Return whether a partial rollout has been carried so often that this step must end it."""
        if self._carry is None or isinstance(item, Prompt):
            return False
        num_versions = 1 if item.versions_R is None else len(np.unique(item.versions_R))
        return num_versions >= self._carry.most

    def _sampling_seed(self, step: int, sample: int, item: Prompt | Rollout) -> int:
        prompt = item if isinstance(item, Prompt) else item.prompt
        return seed_for(self._seed, step, prompt.id, sample)

    @contextmanager
    def _awake(self) -> Iterator[None]:
        """Wake colocated engines for the block, and put them back to sleep even after an error."""
        if not self._colocated:
            yield
            return
        self._engines.wake()
        try:
            yield
        finally:
            self._engines.sleep()
