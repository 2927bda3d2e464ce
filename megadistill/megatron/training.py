"""The student: a model with data parallelism, the distributed optimizer, and one step of both."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.optimizer import MegatronOptimizer, get_megatron_optimizer
from megatron.core.optimizer import OptimizerConfig as MegatronOptimizerConfig
from torch import Tensor

from megadistill.config.schema import OptimizerConfig
from megadistill.losses.divergence_rows import LOGPROBS
from megadistill.megatron.compat.cpu import sum_gradients_quickly
from megadistill.megatron.compat.megatron_call import calls_megatron
from megadistill.megatron.layers.routing import expert_load, observe_routers
from megadistill.megatron.schedule import (
    Loss,
    Result,
    forward,
    forward_backward,
    forward_with_graphs,
)
from megadistill.megatron.world import World
from megadistill.types import MicroBatch

Accepts = Callable[[float, float], bool]
"""Whether a step with this loss and gradient norm is taken; the same on every rank."""


class Student:
    """The model that is trained: its parameters, gradients and optimizer state."""

    @calls_megatron
    def __init__(
        self, model: GPTModel, config: OptimizerConfig, world: World, *, trains: bool = True
    ) -> None:
        """`model` with its weights loaded; the optimizer copies them to fp32 here.

        Where it never `trains` there is none, and no memory for it: gradients alone can be had.
        """
        self.world = world
        self.model = model
        self.parallel_model = DistributedDataParallel(
            model.config,
            DistributedDataParallelConfig(
                # Always, so that there is one checkpoint format.
                use_distributed_optimizer=True,
                grad_reduce_in_fp32=True,
                overlap_grad_reduce=world.device.type == "cuda",
            ),
            model,
        )
        self._weight_decay = config.weight_decay
        self.optimizer = _optimizer(self.parallel_model, config) if trains else None
        has_experts = model.config.num_moe_experts is not None
        self._choices = observe_routers(model, world.device) if has_experts else {}
        model.config.finalize_model_grads_func = _sum_gradients
        if world.device.type == "cuda":
            model.config.no_sync_func = self.parallel_model.no_sync
        else:
            sum_gradients_quickly(model)

    @property
    def buffers(self) -> list[Any]:  # Megatron's own type
        """Those of parameters and gradients, experts' included."""
        model = self.parallel_model
        return [*model.buffers, *model.expert_parallel_buffers]

    @calls_megatron
    def keep(
        self, batches: Sequence[MicroBatch], visit: Callable[[Tensor, MicroBatch], Result]
    ) -> tuple[list[Tensor], list[Result]]:
        """Outputs with their graphs, for `step`, and what `visit` makes of the rows' hidden states."""
        self.parallel_model.train()
        self._forget_choices()
        return forward_with_graphs(self.parallel_model, batches, self.world, visit)

    @calls_megatron
    def step(
        self,
        batches: Sequence[MicroBatch],
        loss: Loss,
        learning_rate: float,
        accepts: Accepts,
        outputs: Sequence[Tensor] = (),
    ) -> tuple[float, float, dict[str, float], bool, list[Tensor]]:
        """One optimizer step on the sum of the losses of every rank's micro-batches.

        `outputs` are what `keep` gave for them. Returns loss, gradient norm before clipping, and
        metrics, sums over all ranks, equal on all ranks; and what `accepts` says of the first two. No
        weight is changed unless it is True. At last the log-probabilities `[W]` of each own
        micro-batch with rows, if the loss tells them.
        """
        assert self.optimizer is not None, "what never trains takes no step"
        self.parallel_model.train()
        self.parallel_model.restore_grad_buffers(synchronize=False)
        self.parallel_model.zero_grad_buffer()
        self.optimizer.zero_grad()
        if not outputs:
            self._forget_choices()
        reports = forward_backward(self.parallel_model, batches, self.world, loss, outputs)
        total, metrics = self._sum_over_ranks(reports)
        told = [named[LOGPROBS] for _, named in reports if LOGPROBS in named]
        self.optimizer.prepare_grads()
        grad_norm = float(self.optimizer.get_grad_norm())
        if not accepts(total, grad_norm):
            return total, grad_norm, metrics, False, told
        for group in self.optimizer.param_groups:
            group["lr"] = learning_rate
            # Zero for norms and biases, which are not decayed.
            group["weight_decay"] = self._weight_decay * group["wd_mult"]
        _, grad_norm, _ = self.optimizer.step()
        return total, float(grad_norm), metrics, True, told

    def expert_load(self) -> dict[str, float]:
        """How evenly the last step's tokens were shared out among experts; nothing without them."""
        if not self._choices:
            return {}
        return expert_load(self._choices, self.model.config.num_layers)

    @calls_megatron
    def gradient(self, batches: Sequence[MicroBatch], loss: Loss) -> None:
        """Leave the reduced gradient in the buffers, for others to read; changes no weight."""
        self.parallel_model.train()
        self.parallel_model.restore_grad_buffers(synchronize=False)
        self.parallel_model.zero_grad_buffer()
        forward_backward(self.parallel_model, batches, self.world, loss)

    @calls_megatron
    def drop_gradients(self) -> None:
        """Free their buffers on a GPU until the next step or gradient."""
        if self.world.device.type == "cuda":
            self.parallel_model.offload_grad_buffers(empty_cache=False)

    def whole_gradients(self) -> dict[str, Tensor]:
        """What is left in the buffers, by parameter; of its sum each data-parallel rank has a piece."""
        for buffer in self.buffers:
            group = buffer.data_parallel_group
            for bucket in buffer.buckets:
                pieces = list(bucket.grad_data.chunk(group.size()))
                dist.all_gather(pieces, pieces[group.rank()].clone(), group=group)
        named = self.model.named_parameters()
        return {name: p.main_grad for name, p in named if p.requires_grad}

    @calls_megatron
    def measure(self, batches: Sequence[MicroBatch], loss: Loss) -> dict[str, float]:
        """The metrics of `loss` summed over every rank's micro-batches, without gradient."""
        self.model.eval()
        reports = forward(
            self.model,
            batches,
            self.world,
            lambda hidden_WD, batch: loss(hidden_WD, batch) if len(batch.rows_W) else None,
        )
        return self._sum_over_ranks([report for report in reports if report])[1]

    def _forget_choices(self) -> None:
        for choice in self._choices.values():
            choice.tokens_E.zero_()

    def _sum_over_ranks(
        self, reports: Sequence[tuple[Tensor, Mapping[str, Tensor]]]
    ) -> tuple[float, dict[str, float]]:
        """Sum of losses, and of metrics by name; a rank without rows knows no names of its own."""
        local: list[tuple[str | None, float]] = []
        for total, metrics in reports if self.world.is_reporting_rank else ():
            local.append((None, float(total)))
            local += [(name, float(value.sum())) for name, value in metrics.items()]
        everywhere: list[list[tuple[str | None, float]]] = [[]] * self.world.size
        dist.all_gather_object(everywhere, local)
        values: dict[str | None, list[float]] = {None: []}
        for part in everywhere:
            for name, value in part:
                values.setdefault(name, []).append(value)
        sums = {name: math.fsum(terms) for name, terms in values.items() if name is not None}
        return math.fsum(values[None]), sums


def require_finite(loss: float, grad_norm: float) -> bool:
    """True, or a `FloatingPointError` that says which of the two is not finite."""
    names = {"loss, summed over the batch,": loss, "gradient norm before clipping": grad_norm}
    for name, number in names.items():
        if not math.isfinite(number):
            raise FloatingPointError(
                f"the step's {name} is {number}, expected a finite number; no weight was changed"
            )
    return True


def _optimizer(model: DistributedDataParallel, config: OptimizerConfig) -> MegatronOptimizer:
    precise = model.config.params_dtype == torch.float32
    optimizer = get_megatron_optimizer(
        MegatronOptimizerConfig(
            optimizer="adam",
            lr=config.lr,
            adam_beta1=config.beta1,
            adam_beta2=config.beta2,
            adam_eps=config.eps,
            weight_decay=config.weight_decay,
            clip_grad=config.clip_grad,
            bf16=not precise,
            params_dtype=model.config.params_dtype,
            use_distributed_optimizer=True,
        ),
        [model],
        use_gloo_process_groups=not next(model.parameters()).is_cuda,  # as `connect` has made them
    )
    for part in optimizer.chained_optimizers:
        if part.optimizer is not None:
            # A checkpoint may be written or read before the first step, in which FusedAdam makes its state.
            part.init_state_fn(part.optimizer)
            for group in part.optimizer.param_groups:
                group["step"] = 0
    return optimizer


def _sum_gradients(models: list[Any], _num_tokens: Tensor, **groups: Any) -> None:
    """Reduce gradients over all groups; as sums, for weights already hold their normaliser."""
    finalize_model_grads(models, None, **groups)
