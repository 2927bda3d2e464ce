"""Packing of a whole batch at once, which the trainer does one micro-batch at a time."""

from megadistill.data.batching.packing import micro_batch, plan_micro_batches


def micro_batches(samples, indices, rules):
    plan = plan_micro_batches([sample.span for sample in samples], indices, rules)
    return [micro_batch(samples, ids, rules) for ids in plan]
