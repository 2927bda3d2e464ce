"""Fits a LoRA adapter with which the base model acts like a given model, and writes it.

This is one more pass of the fit, with that model as the only teacher. Each linear layer starts from
the model's weight, is solved to make up for the errors of all earlier layers, and is then cut to
low rank with the Gram matrix of that solve. Embeddings, norms, biases and the LM head remain the
base model's, since vLLM serves no others for every family.

Shape legend: I input features, O output features.
"""

import logging
from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from megadistill.common.utils.atomic import atomic_directory, remove_incomplete
from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.config.lora import LoraConfig
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.shapes import EMBEDDING
from megadistill.models.convert.adapter_tokenizer import pin_tokenizer_class
from megadistill.models.convert.adapters import PEFT_PREFIX
from megadistill.models.convert.base_record import BaseRecord
from megadistill.models.convert.hf_files import copy_auxiliary_files
from megadistill.models.convert.merging import open_compatible
from megadistill.models.convert.model_card import CARD_FILE, Origin, model_card
from megadistill.models.convert.model_set import ModelSet
from megadistill.models.convert.peft_files import write_adapter
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit.adapter_checks import adapted_modules, adapter_shapes
from megadistill.recipes.fit.batches import embed_rows
from megadistill.recipes.fit.block_fit import BlockFit
from megadistill.recipes.fit.blockwise import BlockwiseModel, Read
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.fit.least_squares import Sums
from megadistill.recipes.fit.low_rank import Factors, truncate
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import Teacher, TokenRow
from megadistill.recipes.fit.solver import compute_dtype, fast_matmuls
from megadistill.recipes.fit.store import Store

log = logging.getLogger(__name__)

MODEL, BASE = range(2)
"""The places of the two models in their `ModelSet`."""
METHOD = (
    "A LoRA adapter of rank {rank}, which was solved by least squares to make the base model act "
    "like a full model that megadistill made. Use it with this directory's tokenizer, chat "
    "template and generation config."
)


def adapter_rows(calibration: Calibration, general_weight: float = 1.0) -> list[Teacher]:
    """Weight a fit's rows as it did. The model that is imitated reads each with its context."""
    return [
        replace(one, rows=tuple(TokenRow(row.token_ids, row.prompt_length) for row in one.rows))
        for one in calibration.weighted(general_weight)
        if one.weight > 0
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterFit:
    """The fit of one adapter, which all ranks run together."""

    model: str
    base: str
    """The base model as the adapter names it, which is also how a config would."""
    rank: int
    rows: Sequence[Teacher]
    """The groups of rows with their weights. Their own models are not read."""
    target: Path

    def run(self, ranks: Ranks) -> None:
        """Write the adapter, unless that has been done. Raises `ValueError`."""
        is_written = ranks.is_first and (
            read_settings(self.target / ADAPTER_CONFIG).get("r") == self.rank
        )
        if ranks.of_first(is_written):
            return
        models = open_compatible([self.model, self.base])
        with torch.no_grad(), fast_matmuls(ranks.device), closing(Store.of_rank()) as store:
            factors = self._solve(models, ranks, store)
        if ranks.is_first:
            self._write(models, factors)
        ranks.of_first(0)

    def _solve(self, models: ModelSet, ranks: Ranks, store: Store) -> dict[str, Factors]:
        directory = models.readers[MODEL].directory
        spec = read_spec(directory)
        adapted = adapted_modules(spec)

        def start(name: str) -> Tensor:
            return models.read(MODEL if name.removesuffix(".weight") in adapted else BASE, name)

        dtype = compute_dtype(ranks.device)
        student = BlockwiseModel(directory, start, ranks.device, dtype, store)
        teacher = BlockwiseModel(directory, partial(models.read, MODEL), ranks.device, dtype, store)
        groups = embed_rows(student, [(teacher, rows) for rows in self.rows], spec, ranks)
        batches = [batch for group in groups for batch in group]
        factors: dict[str, Factors] = {}
        for index in range(spec.num_layers):
            with student.block(index) as own, teacher.block(index) as other, ExitStack() as hooks:
                fit = _LowRankFit(
                    student=own,
                    teachers=[(other, batches)],
                    spec=spec,
                    ranks=ranks,
                    stored_dtype=models.readers[BASE].dtype(EMBEDDING),
                    rank=self.rank,
                    adapted=adapted,
                    read_base=partial(models.read, BASE),
                    hooks=hooks,
                )
                fit.run()
                factors |= fit.factors
                for batch in batches:
                    other.advance(batch.teacher)
                    own.advance(batch.student)
        return factors

    def _write(self, models: ModelSet, factors: dict[str, Factors]) -> None:
        directory = models.readers[MODEL].directory
        dtype = models.readers[BASE].dtype(EMBEDDING)
        shapes = adapter_shapes(read_spec(directory))
        tensors = []
        for name, (outputs, inputs) in shapes.items():
            zeros = Factors(torch.zeros(outputs, self.rank), torch.zeros(self.rank, inputs))
            own = factors.get(name, zeros)
            tensors.append((f"{PEFT_PREFIX}{name}.lora_A.weight", own.down_RI.to(dtype)))
            tensors.append((f"{PEFT_PREFIX}{name}.lora_B.weight", own.up_OR.to(dtype)))
        lora = LoraConfig(rank=self.rank, alpha=self.rank)
        origin = Origin(
            name=f"LoRA adapter of rank {self.rank}",
            method=METHOD.format(rank=self.rank),
            bases={"base": self.base},
            relation="adapter",
        )
        remove_incomplete(self.target.parent, self.target.name)
        with atomic_directory(self.target) as staging:
            modules = {name.rpartition(".")[2] for name in shapes}
            write_adapter(staging, tensors, lora, self.base, modules)
            BaseRecord.of(resolve_model(self.base), with_weights=True).write(staging)
            copy_auxiliary_files(directory, staging)
            pin_tokenizer_class(staging, directory)
            (staging / CARD_FILE).write_text(model_card(origin), encoding="utf-8")


@dataclass(frozen=True, slots=True, kw_only=True)
class _LowRankFit(BlockFit):
    """A block's fit in which each solved weight becomes the base model's plus an adapter."""

    rank: int
    adapted: Collection[str]
    read_base: Read
    hooks: ExitStack
    """Takes the adapters off the block again."""
    factors: dict[str, Factors] = field(default_factory=dict)
    """The adapters in host memory, by the plain names of their modules."""

    def is_solved(self, linear: str) -> bool:
        return self.student.prefix + linear in self.adapted

    def assign(self, linears: Sequence[str], sums: Sums) -> None:
        solution = sums.solve(self.ranks, torch.float32)
        if solution.factor_II is None:
            raise ValueError(
                f"{self.student.prefix}{linears[0]}: no adapter can be solved, because of "
                f"{solution.fallback}. Check that both models give sensible answers."
            )
        modules = [self.student.module.get_submodule(linear) for linear in linears]
        weights = [module.get_parameter("weight") for module in modules]
        parts = torch.split(solution.weight_OI, [len(weight) for weight in weights])
        for linear, module, weight_OI, part_OI in zip(
            linears, modules, weights, parts, strict=True
        ):
            name = self.student.prefix + linear
            weight_OI.copy_(self.read_base(f"{name}.weight"))
            update_OI = part_OI.double().sub_(weight_OI)
            factors = truncate(update_OI, solution.factor_II, self.rank, self.stored_dtype)
            # A merged bf16 weight would have rounding errors that a server does not make.
            hook = module.register_forward_hook(partial(_with_adapter, factors))
            self.hooks.enter_context(hook)
            self.factors[name] = Factors(factors.up_OR.cpu(), factors.down_RI.cpu())


def _with_adapter(
    factors: Factors, module: torch.nn.Module, args: tuple[Tensor], output: Tensor
) -> Tensor:
    return output + factors(args[0])
