"""Fits a whole model, block by block, and writes it.

Every finished block is saved in a work directory. A fit that was killed runs the
saved blocks forward, which restores the activations, and continues with the next one.

Shape legend: V vocabulary, H hidden size.
"""

import itertools
import json
import logging
import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

from megadistill.common.utils.atomic import atomic_file
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.common.utils.user_files import discard, is_real_directory
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from megadistill.models.convert.merging import (
    merge_tensor,
    open_compatible,
    weighted_mean,
    write_merged,
)
from megadistill.models.convert.model_card import Origin
from megadistill.models.convert.text_model import TextModelReader
from megadistill.models.embedding_rows import with_common_rows
from megadistill.models.weights.weight_files import open_weights
from megadistill.recipes.fit.batches import embed_rows
from megadistill.recipes.fit.block_fit import BlockFit, ChunkStates
from megadistill.recipes.fit.blockwise import BlockwiseModel
from megadistill.recipes.fit.embeddings import fit_embeddings
from megadistill.recipes.fit.least_squares import Inputs, Sums
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import Teacher
from megadistill.recipes.fit.store import Store
from megadistill.recipes.fit.summary import Fallback, fallback_sentences

log = logging.getLogger(__name__)

FALLBACKS = "fallbacks"
"""The key in the metadata of a saved block that counts its fallbacks."""
PROGRESS_S = 10.0
_SAVED_DIRECTORY = re.compile(r"blocks-[0-9a-f]{16}")
_SAVED_FILE = re.compile(r"\d+\.safetensors|\.\d+\.safetensors\.[0-9a-f]{8}\.tmp|\.tmp\w{6}")
"""A saved part, or what a killed writer has left of one. safetensors has temporary files too."""


def compute_dtype(device: torch.device) -> torch.dtype:
    """Return the dtype in which the models run. Sums are in fp32, and solves in float64."""
    return torch.bfloat16 if device.type == "cuda" else torch.float32


def solve_model(
    teachers: Sequence[Teacher],
    target: Path,
    origin: Origin,
    ranks: Ranks,
    work: Path,
) -> Counter[Fallback]:
    """Write the model that imitates each teacher on its rows, and count the fallbacks by reason.

    The result has the config, tokenizer and dtypes of the first teacher. `work` is a directory of
    the caller's, which all ranks share. Clean it up with `drop_saved_blocks` afterward.
    Raises `ValueError` if the teachers cannot be merged, or if the scratch space is too small.
    """
    with torch.no_grad(), fast_matmuls(ranks.device), closing(Store.of_rank()) as store:
        solver = _Solver(teachers, ranks, work, store)
        solver.fit()
        fallbacks = solver.saved.fallbacks()
        # A fit that was killed after writing its model must not be refused for that model.
        if ranks.is_first and not solver.saved.is_written_to(target):
            notes = {"Fallbacks": fallback_sentences(fallbacks)} if fallbacks else {}
            origin = replace(origin, notes={**origin.notes, **notes})
            write_merged(solver.models, target, origin, solver.mean, solver.fitted)
        ranks.of_first(0)
    return fallbacks


def drop_saved_blocks(work: Path) -> None:
    """Delete the blocks that `solve_model` has saved, which are as large as the model."""
    for directory in sorted(work.glob("blocks-*")):
        if _SAVED_DIRECTORY.fullmatch(directory.name) and is_real_directory(directory):
            discard(directory, lambda name: bool(_SAVED_FILE.fullmatch(name)))


@dataclass(slots=True)
class _SavedParts:
    """The finished parts of a model: its blocks in order, and then its LM head."""

    directory: Path
    _files: dict[str, Path] = field(default_factory=dict)
    """The name of a tensor -> the file that holds it."""

    def count(self, ranks: Ranks) -> int:
        return next(part for part in itertools.count() if not ranks.exists(self._file(part)))

    def write(self, part: int, tensors: dict[str, Tensor], fallbacks: Counter[Fallback]) -> None:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_file(self._file(part)) as temporary:
            save_file(tensors, temporary, {FALLBACKS: json.dumps(fallbacks)})

    def register(self, part: int) -> None:
        """Make the tensors of a part that has been written available to `read`."""
        self._files |= dict.fromkeys(open_weights(self._file(part)).keys(), self._file(part))

    def read(self, name: str) -> Tensor | None:
        if name not in self._files:
            return None
        tensor: Tensor = open_weights(self._files[name], "pt").get_tensor(name)
        return tensor

    def is_written_to(self, target: Path) -> bool:
        """Return whether `target` is a model with exactly the saved weights."""
        if not target.is_dir():
            return False
        try:
            reader = TextModelReader(target)
        except ValueError:
            return False
        pairs = ((name, self.read(name)) for name in self._files)
        return all(
            saved is not None and name in reader and torch.equal(saved, reader.read(name))
            for name, saved in pairs
        )

    def fallbacks(self) -> Counter[Fallback]:
        total: Counter[Fallback] = Counter()
        for file in sorted(set(self._files.values())):
            total.update(json.loads(open_weights(file).metadata()[FALLBACKS]))
        return total

    def _file(self, part: int) -> Path:
        return self.directory / f"{part}.safetensors"


class _Solver:
    """The models and activations of one rank."""

    def __init__(self, teachers: Sequence[Teacher], ranks: Ranks, work: Path, store: Store) -> None:
        self.models = open_compatible(with_common_rows([teacher.path for teacher in teachers]))
        self.readers = self.models.readers
        self.mean = weighted_mean([teacher.weight for teacher in teachers])
        inputs = [
            (
                fingerprint(reader.directory),
                t.weight,
                [(r.token_ids, r.prompt_length, *r.teacher_prompt) for r in t.rows],
            )
            for reader, t in zip(self.readers, teachers, strict=True)
        ]
        self.saved = _SavedParts(work / f"blocks-{content_hash([inputs, ranks.device.type])}")
        self._embeddings_VH = fit_embeddings(teachers, self.models, ranks.device)
        self._ranks = ranks
        self._is_inexact = any(row.teacher_prompt for one in teachers for row in one.rows)
        is_tied = HEAD not in self.models.names
        self._spec = replace(read_spec(self.readers[0].directory), tied_embeddings=is_tied)
        dtype = compute_dtype(ranks.device)
        build = partial(BlockwiseModel, device=ranks.device, dtype=dtype, store=store)
        self._student = build(self.readers[0].directory, self._read)
        imitated = [
            (build(reader.directory, reader.read), teacher)
            for reader, teacher in zip(self.readers, teachers, strict=True)
            if teacher.weight > 0
        ]
        batches = embed_rows(self._student, imitated, self._spec, ranks)
        self._teachers = [(model, own) for (model, _), own in zip(imitated, batches, strict=True)]

    def fit(self) -> None:
        """Fit and save every part that has not been saved."""
        num_blocks = self._spec.num_layers
        num_saved = self.saved.count(self._ranks)
        for part in range(num_saved):
            self.saved.register(part)
        if num_saved == num_blocks + (not self._spec.tied_embeddings):
            return
        if num_saved and self._ranks.is_first:
            log.info("Resuming after block %d of %d.", num_saved, num_blocks)
        for index in range(num_saved):
            self._run_block(index, is_saved=True)
        begun = shown = time.monotonic()
        for index in range(num_saved, num_blocks):
            self._run_block(index, is_saved=False)
            now = time.monotonic()
            if self._ranks.is_first and (index == num_saved or now - shown > PROGRESS_S):
                shown = now
                left_s = (now - begun) / (index + 1 - num_saved) * (num_blocks - index - 1)
                eta = timedelta(seconds=round(left_s))
                log.info("Fitted block %d of %d, ETA %s", index + 1, num_blocks, eta)
        if not self._spec.tied_embeddings:
            self._fit_head()

    def fitted(self, name: str) -> Tensor | None:
        """Return a tensor if it has been fitted."""
        return self._embeddings_VH if name == EMBEDDING else self.saved.read(name)

    def _read(self, name: str) -> Tensor:
        """Return a tensor of the fitted model, which is the average until it has been fitted."""
        if (fitted := self.fitted(name)) is not None:
            return fitted
        return merge_tensor(self.models, name, self.mean, self._ranks.device)

    def _run_block(self, index: int, *, is_saved: bool) -> None:
        """Fit a block unless it is saved, and run all models through it."""
        with ExitStack() as stack:
            student = stack.enter_context(self._student.block(index))
            teachers = [
                (stack.enter_context(model.block(index)), batches)
                for model, batches in self._teachers
            ]
            if not is_saved:
                fit = BlockFit(
                    student=student,
                    teachers=teachers,
                    spec=self._spec,
                    ranks=self._ranks,
                    stored_dtype=self.readers[0].dtype(EMBEDDING),
                    is_inexact=self._is_inexact,
                )
                fit.run()
                self._save(index, fit.fitted_tensors(), fit.fallbacks)
            for teacher, batches in teachers:
                for batch in batches:
                    teacher.advance(batch.teacher)
                    student.advance(batch.student)

    def _fit_head(self) -> None:
        device = self._ranks.device

        def inputs(model: BlockwiseModel, batches: Sequence[ChunkStates]) -> Iterator[Inputs]:
            with self._student.final_norm() as norm, model.final_norm() as teacher_norm:
                for batch in batches:
                    yield (
                        norm(batch.select(batch.student.hidden.read()).to(device)),
                        teacher_norm(batch.select_teacher(batch.teacher.hidden.read()).to(device)),
                        batch.weights_N.to(device),
                    )

        sums = Sums(self._read(HEAD).to(device))
        for model, batches in self._teachers:
            sums.add_teacher(model.read(HEAD).to(device), inputs(model, batches))
        solution = sums.solve(self._ranks, self.readers[0].dtype(HEAD), is_inexact=self._is_inexact)
        fallbacks = Counter([solution.fallback] if solution.fallback else [])
        self._save(self._spec.num_layers, {HEAD: solution.weight_OI}, fallbacks)

    def _save(self, part: int, tensors: dict[str, Tensor], fallbacks: Counter[Fallback]) -> None:
        if self._ranks.is_first:
            dtype = self.readers[0].dtype
            stored = {name: t.to("cpu", dtype(name), copy=True) for name, t in tensors.items()}
            self.saved.write(part, stored, fallbacks)
        self._ranks.barrier()
        self.saved.register(part)


@contextmanager
def fast_matmuls(device: torch.device) -> Iterator[None]:
    """Sum with TF32 on a GPU. That rounds less than the bf16 activations have been rounded."""
    before = torch.get_float32_matmul_precision()
    if device.type == "cuda":
        torch.set_float32_matmul_precision("high")
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(before)
