"""Scoring-only models in one process. Without an optimizer, two large models fit side by side."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path

from megadistill.config.schema import ParallelConfig, Precision
from megadistill.data.batching.packing import PackingRules, num_inputs
from megadistill.data.images.processing import image_processor
from megadistill.models.architectures.families import read_spec
from megadistill.models.megatron.layers.images import add_tower
from megadistill.models.megatron.layers.model import build_model, load_hf
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.scoring import (
    Scorable,
    mean_divergences,
    read_spans,
    token_divergences,
)
from megadistill.models.megatron.world import connect, disconnect, pick_device
from megadistill.models.weight_checks import check_model_weights
from megadistill.types import FloatArray, ScoreRequest, TokenSpan

MICRO_BATCH_TOKENS = 2048
TIMEOUT = timedelta(minutes=30)


class FrozenModels:
    """Models that score as in the trainer. On a GPU, idle ones are offloaded."""

    def __init__(
        self,
        models: Mapping[str, tuple[Path, Precision]],
        *,
        context: int,
        gpu: bool,
        threads: int = 1,
        max_image_tokens: int | None = None,
    ) -> None:
        """Load the models for sequences of up to `context` tokens.

        Names with the same directory and precision share one model.
        """
        self._context = context
        self._parallel = ParallelConfig(dp=1, threads=threads)
        device = pick_device("cuda" if gpu else "cpu", 0)
        self._world = connect(self._parallel, device=device, seed=0, timeout=TIMEOUT)
        self._offloader = TeacherOffloader(device)
        # Rows beyond the smallest vocabulary are padding or unused, so they get no probability.
        self._vocab_size = min(read_spec(path).vocab_size for path, _ in models.values())
        loaded: dict[tuple[Path, Precision], Scorable] = {}
        for key in models.values():
            if key not in loaded:
                loaded[key] = self._load(*key)
                if max_image_tokens:
                    processor = image_processor(key[0], max_image_tokens)
                    add_tower(loaded[key].model, key[0], processor, self._world)
        self._models = {name: loaded[key] for name, key in models.items()}

    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        """Compute the log-probs of each span's scored tokens."""
        scorable = self._models[model]
        with self._offloader.on_device(scorable.model):
            results = read_spans(scorable, spans, self._rules(spans), ScoreRequest())
        return [scores.logprobs_R for scores in results]

    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        """Compute each span's mean KL(teacher || student) and KL(student || teacher)."""
        first, second = self._models[student], self._models[teacher]
        with self._offloader.on_device(first.model, second.model):
            tables = token_divergences(first, second, spans, self._rules(spans))
        return mean_divergences(tables)

    def close(self) -> None:
        """Destroy the process groups that the constructor created."""
        disconnect(self._world)

    def _load(self, directory: Path, precision: Precision) -> Scorable:
        check_model_weights(directory)
        spec = read_spec(directory).for_context(self._context)
        model = build_model(spec, self._parallel, precision, self._world)
        load_hf(model, spec, directory, self._parallel, self._world)
        model.requires_grad_(False)
        self._offloader.park(directory.name, model)
        return Scorable(
            model=model, vocab_size=self._vocab_size, world=self._world, soft_cap=spec.soft_cap
        )

    def _rules(self, spans: Sequence[TokenSpan]) -> PackingRules:
        longest = max(num_inputs(span) for span in spans)
        return PackingRules(max_tokens=max(MICRO_BATCH_TOKENS, longest))
