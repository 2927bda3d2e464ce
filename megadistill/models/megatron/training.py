"""The trainable student: data parallelism, the distributed optimizer, and the training step."""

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
from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.optimizer import MegatronOptimizer, get_megatron_optimizer
from megatron.core.optimizer import OptimizerConfig as MegatronOptimizerConfig
from torch import Tensor

from megadistill.config.schema import OptimizerConfig
from megadistill.models.megatron.compat.cpu import speed_up_gradient_accumulation
from megadistill.models.megatron.compat.megatron_call import calls_megatron
from megadistill.models.megatron.layers.routing import expert_load, observe_routers
from megadistill.models.megatron.schedule import (
    BatchSource,
    MicroBatchLoss,
    forward,
    forward_backward,
)
from megadistill.models.megatron.world import World

Accepts = Callable[[float, float], bool]
"""`(loss, gradient norm) -> whether to take the step`. It must agree on all ranks."""


class Student:
    """The model being trained, with its gradients and optimizer state."""

    @calls_megatron
    def __init__(
        self, model: LanguageModule, config: OptimizerConfig, world: World, *, trains: bool = True
    ) -> None:
        """Wrap `model`, whose weights must be loaded, because the optimizer copies them to fp32.

        With `trains=False` no optimizer is allocated, and only gradients can be computed.
        """
        self.world = world
        self.model = model
        self.parallel_model = DistributedDataParallel(
            model.config,
            DistributedDataParallelConfig(
                # Even on one rank, so that there is only one checkpoint format.
                use_distributed_optimizer=True,
                grad_reduce_in_fp32=True,
                overlap_grad_reduce=world.device.type == "cuda",
            ),
            model,
        )
        self._weight_decay = config.weight_decay
        self.optimizer = _optimizer(self.parallel_model, config) if trains else None
        self._choices = observe_routers(model, world.device)
        model.config.finalize_model_grads_func = _sum_gradients
        if world.device.type == "cuda":
            model.config.no_sync_func = self.parallel_model.no_sync
        else:
            speed_up_gradient_accumulation(model)

    @property
    def buffers(self) -> list[Any]:  # The element type is private to Megatron.
        """The parameter and gradient buffers, including those of experts."""
        model = self.parallel_model
        return [*model.buffers, *model.expert_parallel_buffers]

    @calls_megatron
    def step(
        self,
        batches: BatchSource,
        loss: MicroBatchLoss,
        learning_rate: float,
        accepts: Accepts,
    ) -> tuple[float, float, dict[str, float], bool]:
        """Take one optimizer step on the summed loss of every rank's micro-batches.

        Returns:

        - the loss, the gradient norm before clipping, and the metrics, each over all ranks;
        - whether `accepts` approved the step (if not, the weights are unchanged).
        """
        assert self.optimizer is not None, "a student with trains=False cannot take a step"
        self.parallel_model.train()
        self.parallel_model.restore_grad_buffers(synchronize=False)
        self.parallel_model.zero_grad_buffer()
        self.optimizer.zero_grad()
        for choice in self._choices.values():
            choice.tokens_E.zero_()
        reports = forward_backward(self.parallel_model, batches, self.world, loss)
        total, metrics = self._sum_over_ranks(reports)
        self.optimizer.prepare_grads()
        grad_norm = float(self.optimizer.get_grad_norm())
        if not accepts(total, grad_norm):
            return total, grad_norm, metrics, False
        for group in self.optimizer.param_groups:
            group["lr"] = learning_rate
            # `wd_mult` is zero for norms and biases, which are not decayed.
            group["weight_decay"] = self._weight_decay * group["wd_mult"]
        _, grad_norm, _ = self.optimizer.step()
        return total, float(grad_norm), metrics, True

    def expert_load(self) -> dict[str, float]:
        """Return the last step's expert load balance metrics, which are empty for a dense model."""
        if self.model.config.num_moe_experts is None:
            return {}
        return expert_load(self._choices, self.model.config, self.world.device)

    @calls_megatron
    def gradient(self, batches: BatchSource, loss: MicroBatchLoss) -> None:
        """Compute the reduced gradient into the gradient buffers, without updating the weights."""
        self.parallel_model.train()
        self.parallel_model.restore_grad_buffers(synchronize=False)
        self.parallel_model.zero_grad_buffer()
        forward_backward(self.parallel_model, batches, self.world, loss)

    @calls_megatron
    def drop_gradients(self) -> None:
        """Free the gradient buffers on a GPU until the next call of `step` or `gradient`."""
        if self.world.device.type == "cuda":
            self.parallel_model.offload_grad_buffers(empty_cache=False)

    def whole_gradients(self) -> dict[str, Tensor]:
        """All-gather the reduced gradient over the data-parallel ranks, and return it by name."""
        for buffer in self.buffers:
            group = buffer.data_parallel_group
            for bucket in buffer.buckets:
                pieces = list(bucket.grad_data.chunk(group.size()))
                dist.all_gather(pieces, pieces[group.rank()].clone(), group=group)
        named = self.model.named_parameters()
        return {name: p.main_grad for name, p in named if p.requires_grad}

    @calls_megatron
    def measure(self, batches: BatchSource, loss: MicroBatchLoss) -> dict[str, float]:
        """Sum the metrics of `loss` over every rank's micro-batches, without gradients."""
        self.model.eval()
        reports = forward(
            self.model,
            batches,
            self.world,
            lambda hidden_WD, batch: loss(hidden_WD, batch) if len(batch.rows_W) else None,
        )
        return self._sum_over_ranks([report for report in reports if report])[1]

    def _sum_over_ranks(
        self, reports: Sequence[tuple[Tensor, Mapping[str, Tensor]]]
    ) -> tuple[float, dict[str, float]]:
        """Sum the loss and metrics over ranks. Names are gathered too: an idle rank has none."""
        local: list[tuple[str | None, float]] = []
        for total, metrics in reports if self.world.is_reporting_rank else ():
            local.append((None, float(total)))
            local += [(name, float(value.sum())) for name, value in metrics.items()]
        gathered: list[list[tuple[str | None, float]]] = [[]] * self.world.size
        dist.all_gather_object(gathered, local)
        values: dict[str | None, list[float]] = {None: []}
        for part in gathered:
            for name, value in part:
                values.setdefault(name, []).append(value)
        sums = {name: math.fsum(terms) for name, terms in values.items() if name is not None}
        return math.fsum(values[None]), sums


def require_finite(loss: float, grad_norm: float) -> bool:
    """Return True, or raise a `FloatingPointError` that names the value that is not finite."""
    values = {"loss, summed over the batch,": loss, "gradient norm before clipping": grad_norm}
    for name, value in values.items():
        if not math.isfinite(value):
            raise FloatingPointError(f"The {name} is {value}, so the weights were not updated.")
    return True


def _optimizer(model: DistributedDataParallel, config: OptimizerConfig) -> MegatronOptimizer:
    is_fp32 = model.config.params_dtype == torch.float32
    optimizer = get_megatron_optimizer(
        MegatronOptimizerConfig(
            optimizer="adam",
            lr=0.0 if config.lr == "auto" else config.lr,  # Every step sets its own.
            adam_beta1=config.beta1,
            adam_beta2=config.beta2,
            adam_eps=config.eps,
            weight_decay=config.weight_decay,
            clip_grad=config.clip_grad,
            bf16=not is_fp32,
            params_dtype=model.config.params_dtype,
            use_distributed_optimizer=True,
        ),
        [model],
        # `connect` creates Gloo groups only on CPUs.
        use_gloo_process_groups=not next(model.parameters()).is_cuda,
    )
    for part in optimizer.chained_optimizers:
        if part.optimizer is not None:
            # FusedAdam creates its state in the first step, but a checkpoint may come earlier.
            part.init_state_fn(part.optimizer)
            for group in part.optimizer.param_groups:
                group["step"] = 0
    return optimizer


def _sum_gradients(models: list[Any], _num_tokens: Tensor, **groups: Any) -> None:
    """Sum gradients over all groups without averaging: the token weights are already normalized."""
    finalize_model_grads(models, None, **groups)
