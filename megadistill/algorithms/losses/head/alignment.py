"""Reshard a teacher's LM head to match the student's split of the vocabulary.

Two heads with the same vocabulary may be padded differently, in which case the same rank holds
different token IDs of each. Only the rows between the two split points move between ranks.
"""

import dataclasses

import torch.distributed as dist

from megadistill.algorithms.losses.head.vocabulary import VocabularyHead


def align(head: VocabularyHead, rows_per_rank: int) -> VocabularyHead:
    """Return the head resharded to `rows_per_rank` rows per rank, or itself if it already is."""
    shard_VD = head.weight_VD.detach()
    num_rows = shard_VD.shape[0]
    if head.group is None or num_rows == rows_per_rank:
        return head
    rank = dist.get_rank(head.group)
    aligned_VD = shard_VD.new_zeros(rows_per_rank, shard_VD.shape[1])
    operations: list[dist.P2POp] = []
    for peer in range(head.num_ranks):
        sent = _overlap(
            rank * num_rows, num_rows, peer * rows_per_rank, rows_per_rank, head.vocab_size
        )
        received = _overlap(
            peer * num_rows, num_rows, rank * rows_per_rank, rows_per_rank, head.vocab_size
        )
        source = shard_VD[_within(sent, rank * num_rows)]
        target = aligned_VD[_within(received, rank * rows_per_rank)]
        if peer == rank:
            target.copy_(source)
            continue
        global_rank = dist.get_global_rank(head.group, peer)
        if len(sent):
            operations.append(dist.P2POp(dist.isend, source.contiguous(), global_rank, head.group))
        if len(received):
            operations.append(dist.P2POp(dist.irecv, target, global_rank, head.group))
    if operations:
        for work in dist.batch_isend_irecv(operations):
            work.wait()
    return dataclasses.replace(head, weight_VD=aligned_VD)


def _overlap(start: int, size: int, other_start: int, other_size: int, end: int) -> range:
    """Return the token IDs below `end` that are in both intervals."""
    low = max(start, other_start)
    return range(low, max(low, min(start + size, other_start + other_size, end)))


def _within(ids: range, start: int) -> slice:
    """Convert token IDs to rows of the shard that begins at ID `start`."""
    return slice(ids.start - start, ids.stop - start)
