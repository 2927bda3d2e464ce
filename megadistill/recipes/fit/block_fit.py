"""Fits the linear layers of one block, in the order in which the block applies them.

A sublayer, such as attention or the MLP, has projections that read its input and one that writes
its output. The first aim at the outputs of the teacher's projections. The last aims at the
teacher's residual stream, so that it also corrects the errors of earlier layers. Where a norm or a
gate follows it, the stream is not linear in its weight, and it aims at the teacher's own output.

Shape legend: B sequences of a chunk, T tokens of a sequence, N tokens that have a weight, H hidden
size, I input features, O output features.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.recipes.fit.blockwise import Activations, Block, first_tensor
from megadistill.recipes.fit.chunks import Chunk
from megadistill.recipes.fit.experts import RoutedTokens, fit_experts
from megadistill.recipes.fit.least_squares import Inputs, Sums
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.store import load
from megadistill.recipes.fit.summary import Fallback

OUTPUT_PROJECTIONS = ("o_proj", "out_proj", "down_proj", "output_linear")
ROUTER = "gate"
LAYER_INPUT = ("per_layer_input_gate", "per_layer_projection")
"""The two projections through which a Gemma 4 block receives its own token embedding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChunkStates:
    """A chunk, and what its teacher and the fitted model have computed for it."""

    chunk: Chunk
    weights_N: Tensor
    """The token weights, scaled so that those of all the teacher's chunks sum to its weight."""
    teacher: Activations
    student: Activations

    def select(self, values: Tensor) -> Tensor:
        """Select the tokens that count from `[B, T, features]` or `[B * T, features]` values."""
        return values.reshape(-1, values.shape[-1])[self.chunk.indices_N.to(values.device)]

    def select_teacher(self, values: Tensor) -> Tensor:
        """Select the same tokens from values that the teacher has computed."""
        indices_N = self.chunk.for_teacher.indices_N
        return values.reshape(-1, values.shape[-1])[indices_N.to(values.device)]


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockFit:
    """The block that is fitted, which starts as the weight average, and the teachers' blocks."""

    student: Block
    teachers: Sequence[tuple[Block, Sequence[ChunkStates]]]
    spec: ModelSpec
    ranks: Ranks
    stored_dtype: torch.dtype
    """The dtype of the model's files. Later layers correct the rounding to it too."""
    is_inexact: bool = False
    """Whether a teacher reads other prompts than the fitted model."""
    fallbacks: Counter[Fallback] = field(default_factory=Counter)
    """The number of weights that fell back toward the average, by reason."""
    _fitted: list[str] = field(default_factory=list)
    """The names of the modules whose weights have been fitted."""

    def run(self) -> None:
        """Replace the weights of the student's linear layers by fitted ones."""
        for name in self.student.sublayers:
            sublayer = self.student.module.get_submodule(name)
            linears = [
                f"{name}.{inner}"
                for inner, module in sublayer.named_modules()
                if isinstance(module, torch.nn.Linear) or inner == ROUTER
                if self.is_solved(f"{name}.{inner}")
            ]
            last = [linear for linear in linears if linear.endswith(OUTPUT_PROJECTIONS)]
            self._fit_inputs(name, [linear for linear in linears if linear not in last])
            has_experts = hasattr(sublayer, "experts")
            for linear in last:
                self._fit_output(linear, None if has_experts else name)
            if has_experts:
                self._fit_experts(f"{name}.experts", name)
        if self.spec.layer_input_size and all(map(self.is_solved, LAYER_INPUT)):
            self._fit_inputs(LAYER_INPUT[0], LAYER_INPUT[:1])
            self._fit_output(LAYER_INPUT[1], None)

    def is_solved(self, linear: str) -> bool:
        """Return whether a linear layer is fitted, given its name in the block."""
        return True

    def fitted_tensors(self) -> dict[str, Tensor]:
        """Return the fitted weights by their plain names. All other tensors remain the average."""
        stems = tuple(f"{self.student.prefix}{name}." for name in self._fitted)
        return {
            name: tensor
            for name, tensor in self.student.tensors().items()
            if name.startswith(stems) and name.endswith(".weight")
        }

    def _fit_inputs(self, reader: str, linears: Sequence[str]) -> None:
        """Fit the projections that read the input of the module `reader`, as one matrix."""

        def inputs(teacher: Block, batches: Sequence[ChunkStates]) -> Iterator[Inputs]:
            for batch in batches:
                yield (
                    batch.select(self.student.inputs_of(reader, batch.student)[0]),
                    batch.select_teacher(teacher.inputs_of(reader, batch.teacher)[0]),
                    batch.weights_N.to(self.ranks.device),
                )

        sums = Sums(torch.cat(_weights(self.student, linears)))
        for teacher, batches in self.teachers:
            bias_error_O = _bias(teacher, linears) - _bias(self.student, linears)
            weight_OI = torch.cat(_weights(teacher, linears))
            sums.add_teacher(weight_OI, inputs(teacher, batches), bias_error_O)
        self.assign(linears, sums)

    def _fit_output(self, name: str, sublayer: str | None) -> None:
        """Fit a projection. `sublayer` names the sublayer whose whole output it computes."""
        linear = self.student.module.get_submodule(name)
        sums = Sums(*_weights(self.student, [name]))
        finishing = []
        for teacher, batches in self.teachers:
            for batch in batches:
                drift_NH = self._drift(batch) if sublayer else None
                (inputs_BTI,) = self.student.inputs_of(name, batch.student)
                target_NH = batch.select_teacher(teacher.output_of(sublayer or name, batch.teacher))
                errors_NH = target_NH.float() - batch.select(linear(inputs_BTI)).float()
                if drift_NH is not None:
                    errors_NH += drift_NH
                weights_N = batch.weights_N.to(self.ranks.device)
                sums.add_errors(batch.select(inputs_BTI), errors_NH, weights_N)
                if sublayer:
                    finishing.append((batch, sublayer, self.student.store.keep(inputs_BTI)))
        self.assign([name], sums)
        while finishing:  # This saves running the sublayer again.
            batch, key, inputs = finishing.pop()
            output = self.student.store.keep(linear(load(inputs, self.ranks.device)))
            is_pair = isinstance(batch.teacher.outputs[key], tuple)
            batch.student.outputs[key] = (output, None) if is_pair else output

    def _drift(self, batch: ChunkStates) -> Tensor | None:
        """Return what the next sublayer must add to cancel the error of the residual stream."""
        if self.spec.norms != "before":
            return None

        def difference(teacher: object, student: object) -> Tensor:
            teacher_BTH, student_BTH = map(
                first_tensor, load((teacher, student), self.ranks.device)
            )
            return batch.select_teacher(teacher_BTH).float() - batch.select(student_BTH).float()

        drift_NH = difference(batch.teacher.hidden, batch.student.hidden)
        drift_NH /= self.spec.residual_scale
        for name, output in batch.student.outputs.items():
            drift_NH += difference(batch.teacher.outputs[name], output)
        return drift_NH

    def _fit_experts(self, name: str, sublayer: str) -> None:
        routed = []
        for teacher, batches in self.teachers:
            tokens = RoutedTokens(teacher.module.get_submodule(name), teacher.store)
            for batch in batches:
                inputs, chosen, gates = map(
                    batch.select, self.student.inputs_of(name, batch.student)
                )
                teacher_NH = batch.select_teacher(teacher.inputs_of(sublayer, batch.teacher)[0])
                tokens.add(inputs, teacher_NH, chosen, batch.weights_N[:, None] * gates.cpu() ** 2)
            routed.append(tokens)
        experts = self.student.module.get_submodule(name)
        self.fallbacks.update(
            fit_experts(experts, routed, self.ranks, self.stored_dtype, is_inexact=self.is_inexact)
        )
        self._fitted.append(name)

    def assign(self, linears: Sequence[str], sums: Sums) -> None:
        """Solve the stacked weights of these layers, and put them in the student's block."""
        solution = sums.solve(self.ranks, self.stored_dtype, is_inexact=self.is_inexact)
        weights = _weights(self.student, linears)
        parts = torch.split(solution.weight_OI, [len(weight) for weight in weights])
        for weight, part in zip(weights, parts, strict=True):
            weight.copy_(part)
        self._fitted.extend(linears)
        if solution.fallback:
            self.fallbacks[solution.fallback] += len(linears)


def _weights(block: Block, linears: Sequence[str]) -> list[Tensor]:
    return [block.module.get_parameter(f"{name}.weight") for name in linears]


def _bias(block: Block, linears: Sequence[str]) -> Tensor:
    """Concatenate the biases of projections, with zeros for those that have none."""
    biases = []
    for name, weight in zip(linears, _weights(block, linears), strict=True):
        bias = getattr(block.module.get_submodule(name), "bias", None)
        biases.append(weight.new_zeros(len(weight)) if bias is None else bias)
    return torch.cat(biases).float()
