"""Checks that the per-token arrays of training samples match their spans."""

from collections.abc import Callable, Sequence

from megadistill.types import Sample


def check_shapes(samples: Sequence[Sample], widths: Callable[[str], Sequence[int]]) -> None:
    """Raise `ValueError` if a sample's per-token arrays have the wrong shape.

    `widths` maps a teacher's name to the valid widths of its hidden states, the full one first.
    """
    for index, sample in enumerate(samples):
        for name, num_rows in _row_counts(sample).items():
            if num_rows != sample.span.num_scored:
                raise ValueError(
                    f"samples[{index}].{name}: found {num_rows} rows, expected one per scored "
                    f"token, {sample.span.num_scored}"
                )
        if sample.hidden_RD is None:
            continue
        if sample.divergence_weights_R is None:
            raise ValueError(
                f"samples[{index}].divergence_weights_R: missing. A sample with hidden states of "
                f"{sample.teacher!r} needs one divergence weight per scored token."
            )
        valid = widths(str(sample.teacher))
        if sample.hidden_RD.shape[1] not in valid:
            raise ValueError(
                f"samples[{index}].hidden_RD: found a hidden size of "
                f"{sample.hidden_RD.shape[1]}, expected {valid[0]} of teacher {sample.teacher!r}"
            )


def _row_counts(sample: Sample) -> dict[str, int]:
    """Return the length of each per-token array that the sample has."""
    arrays = {
        "weights_R": sample.weights_R,
        "divergence_weights_R": sample.divergence_weights_R,
        "top_k": sample.top_k.ids_RK if sample.top_k else None,
        "hidden_RD": sample.hidden_RD,
    }
    return {name: len(rows) for name, rows in arrays.items() if rows is not None}
