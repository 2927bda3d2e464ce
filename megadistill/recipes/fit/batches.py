"""Divides the teachers' rows among the ranks, and computes the inputs of the first block."""

from collections.abc import Sequence

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.recipes.fit.block_fit import ChunkStates
from megadistill.recipes.fit.blockwise import BlockwiseModel
from megadistill.recipes.fit.chunks import Chunk, make_chunks
from megadistill.recipes.fit.estimate import CHUNK_TOKENS, activation_bytes
from megadistill.recipes.fit.ranks import Ranks, local_ranks
from megadistill.recipes.fit.rows import Teacher
from megadistill.recipes.fit.scratch import activation_limit, check_scratch, usable_memory


def embed_rows(
    student: BlockwiseModel,
    teachers: Sequence[tuple[BlockwiseModel, Teacher]],
    spec: ModelSpec,
    ranks: Ranks,
) -> list[list[ChunkStates]]:
    """Return this rank's chunks of each teacher. All ranks must call it together.

    Raises `ValueError` if their activations will not fit in the scratch space.
    """
    shares = [_share(teacher, spec, ranks) for _, teacher in teachers]
    _check_room([chunk for chunks, _ in shares for chunk in chunks], spec, ranks)
    batches = []
    for (model, _), (chunks, scale) in zip(teachers, shares, strict=True):
        teacher_states = model.embed([chunk.for_teacher for chunk in chunks])
        states = zip(chunks, teacher_states, student.embed(chunks), strict=True)
        batches.append(
            [
                ChunkStates(
                    chunk=chunk, weights_N=chunk.weights_N * scale, teacher=its, student=own
                )
                for chunk, its, own in states
            ]
        )
    return batches


def _share(teacher: Teacher, spec: ModelSpec, ranks: Ranks) -> tuple[list[Chunk], float]:
    """Return this rank's chunks, and the factor that gives all chunks the teacher's weight."""
    chunks = make_chunks(teacher.rows, spec, CHUNK_TOKENS[ranks.device.type])
    total = sum(float(chunk.weights_N.sum()) for chunk in chunks)
    return ranks.share(chunks), teacher.weight / total


def _check_room(chunks: Sequence[Chunk], spec: ModelSpec, ranks: Ranks) -> None:
    all_tokens = ranks.total(sum(chunk.token_ids_BT.numel() for chunk in chunks))
    tokens = all_tokens * min(1, local_ranks() / ranks.size)
    if ranks.rank % local_ranks() == 0:
        needed = activation_bytes(spec, tokens, gpu=ranks.device.type == "cuda")
        check_scratch(needed - activation_limit(usable_memory()))
    ranks.of_first(0)  # No rank may write before the free space has been measured.
