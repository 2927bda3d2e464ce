"""Scores pairs of texts with a natural language inference (NLI) model."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from megadistill.common.locate import locate, skips_weights
from megadistill.common.utils.model_files import read_settings
from megadistill.config.documents import DEFAULT_CHECKER, RULES

BATCH_SIZE = 16
MAX_TOKENS = 512
"""The limit for a pair. NLI models are trained on short texts, even if they accept longer ones."""
MIN_PREMISE_TOKENS = 64
WITHOUT_CHECKER = (
    "Only the numbers and the wording of the answers were checked, so more wrong answers are kept. "
    f"To check them fully, run `megadistill download {DEFAULT_CHECKER}` on a machine with network "
    "access that shares this HF_HOME, and use the default `checker`."
)


class Claim(NamedTuple):
    """A statement, and the text that should entail it."""

    premise: str
    hypothesis: str


def fetch_checker(
    name: str, key: str = "checker", *, download: bool = True, advice: str | None = None
) -> None:
    """Download and validate a model, so that shards need no network. Raises `ValueError`."""
    try:
        directory = locate("model", name, key=key, download=download)
    except ValueError as error:
        advice = advice or f"To check only the answers' numbers and wording, set {key}={RULES}."
        raise ValueError(f"{str(error).rstrip('.')}. {advice}") from error
    entailment_label(directory, key)
    if not skips_weights() and not any(directory.glob("*.safetensors")):
        raise ValueError(f"{key}: found {name!r}, expected a model with safetensors weights.")


def has_checker(
    name: str, key: str = "checker", *, download: bool = True, may_lack: bool = False
) -> bool:
    """Fetch a checker, and return whether it is a model. Raises `ValueError` unless `may_lack`."""
    try:
        if name != RULES:
            fetch_checker(name, key, download=download)
    except ValueError:
        if may_lack and name == DEFAULT_CHECKER:
            return False
        raise
    return name != RULES


def entailment_label(directory: Path, key: str = "checker") -> int:
    """Return the index of a model's entailment class. Raises `ValueError` if it has none."""
    labels = read_settings(directory / "config.json").get("id2label") or {}
    for index, label in labels.items():
        if label.lower().startswith("entail") and len(labels) > 1:
            return int(index)
    raise ValueError(
        f"{key}: found {directory} with the labels {list(labels.values())[:5]}, expected a natural "
        "language inference model with the label 'entailment'."
    )


class EntailmentModel:
    """A sequence classifier with an entailment class."""

    def __init__(self, directory: Path, *, gpu: bool) -> None:
        import torch  # noqa: PLC0415 - slow to import
        from transformers import AutoModelForSequenceClassification, AutoTokenizer  # noqa: PLC0415

        self._label = entailment_label(directory)
        self._tokenizer = AutoTokenizer.from_pretrained(directory)
        # mDeBERTa is stored in float16, but does not support running in it.
        self._model = AutoModelForSequenceClassification.from_pretrained(
            directory, dtype=torch.float32, use_safetensors=True
        ).to("cuda" if gpu else "cpu")
        self._model.requires_grad_(False)
        positions = getattr(self._model.config, "max_position_embeddings", MAX_TOKENS)
        self._max_tokens = min(MAX_TOKENS, positions, self._tokenizer.model_max_length)

    def probabilities(self, claims: Sequence[Claim]) -> list[float]:
        """Return each claim's probability of entailment, or 0 if its hypothesis is too long.

        Only a premise is truncated, because the end of a hypothesis could be its false part.
        """
        room = self._max_tokens - MIN_PREMISE_TOKENS
        distinct = [one for one in dict.fromkeys(claims) if self._length(one.hypothesis) <= room]
        distinct.sort(key=lambda one: sum(map(self._length, one)))  # This minimizes the padding.
        scores: dict[Claim, float] = {}
        for start in range(0, len(distinct), BATCH_SIZE):
            batch = distinct[start : start + BATCH_SIZE]
            inputs = self._tokenizer(
                [claim.premise for claim in batch],
                [claim.hypothesis for claim in batch],
                padding=True,
                truncation="only_first",
                max_length=self._max_tokens,
                return_tensors="pt",
            )
            logits = self._model(**inputs.to(self._model.device)).logits
            scores.update(zip(batch, logits.softmax(-1)[:, self._label].tolist(), strict=True))
        return [scores.get(claim, 0.0) for claim in claims]

    def _length(self, text: str) -> int:
        return len(self._tokenizer.encode(text, verbose=False))
