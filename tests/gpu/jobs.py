"""What the two ranks of the emulated world measure. Runs in the spawned processes."""

import collections
import contextlib
import warnings
import weakref
from functools import partial
from unittest.mock import Mock, patch

import numpy as np
import torch
import torch.distributed as dist
from torch.nn import functional

from megadistill.commands.verify.parity import measure_trainer
from megadistill.common.utils import cpu_matmuls
from megadistill.config.lora import LoraConfig
from megadistill.config.schema import ModelConfig, ParallelConfig, StudentConfig
from megadistill.inference.rollout.wire import Meeting
from megadistill.inference.weight_sync import broadcast
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.models.megatron.compat import adam, cpu
from megadistill.models.megatron.layers import attention, model, spec
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.emulator.extension import gemm
from tests.gpu import activations, checkpoints, collectives, merges, offloading, offsets
from tests.gpu.mistakes import error_of, plant_all
from tests.models.convert.megatron_world import load_everywhere
from tests.models.megatron import resuming, sharded
from tests.models.megatron.adapting import compare_adapted
from tests.models.megatron.depths import models_for
from tests.models.megatron.following import Case, follow
from tests.models.megatron.ranks import compare, masked_gradient_error, nll, run_config
from tests.models.megatron.reference import random_samples, random_spans
from tests.models.megatron.worlds import renew_world


def run_needed(directory, needed, fp32_cases, bf16_cases, fp8_cases, large_cases, fp8_resumed):
    """Run the needed jobs in one world, because starting it costs more than most of them."""
    unfused = {
        "fp32": lambda: compare(directory, fp32_cases),
        "fp8": lambda: measure_all(directory, fp8_cases),
        "large": lambda: measure_all(directory, large_cases),
        "fp8 matmuls": lambda: fp8_matmuls(models_for(directory, SP)),
        "fp8 resumed": lambda: resuming.save_then_load_all(models_for(directory, SP), fp8_resumed),
    }
    fused = {
        "bf16": lambda: measure_all(directory, bf16_cases),
        "adapters": lambda: compare_adapted(directory, {"tp2 sp": SP})["tp2 sp"],
        "merges": lambda: merges.on_host_and_gpu(directory / "qwen3_untied"),
        "trajectories": lambda: train_on_trajectories(models_for(directory, SP)),
        "attention": lambda: torch_attention_heads(directory),
        "blackwell": lambda: wide_heads_on_blackwell(directory),
        "waiting": lambda: waiting(directory),
        "rope tables": lambda: rope_tables_kept(directory),
        "rope limit": lambda: cross_rope_limit(directory),
        "offsets": offsets.triton_errors,
        "idle rank": lambda: score_on_idle_rank(directory),
        "dropout resumed": lambda: resume_with_dropout(directory),
        "from cpu": lambda: continue_cpu_checkpoint(directory),
        "buckets": lambda: checkpoints.save_and_load(models_for(directory, SP) / "whole_blocks"),
        "converted": lambda: load_converted(directory),
        "memory": lambda: memory_around_make_room(directory),
        "activations": lambda: [
            activations.bytes_per_token(directory / "narrow_8b", recompute, has_adapters)
            for recompute, has_adapters in (("none", False), ("full", True))
        ],
        "offloading": lambda: offloading.with_and_without(models_for(directory, SP)),
        **{name: partial(follow, directory, name, case) for name, case in FOLLOWING.items()},
        "sharded": lambda: [
            sharded.in_layout(directory, {"dp": 2}, sharded.transfers),
            sharded.in_layout(directory, {"tp": 2}, sharded.transfers, sharded.device_peaks),
        ],
        "weight sync": lambda: {way: sync_weights(directory, way) for way in ("broadcast", "ipc")},
        "mistakes": lambda: plant_all(directory),
        "cpu workarounds": cpu_workarounds,
    }
    with unfused_permutation():
        found = {name: job() for name, job in unfused.items() if name in needed}
    return found | {name: job() for name, job in fused.items() if name in needed}


SP = {"tp": 2, "sequence_parallel": True}
WIDE_SAMPLES = random_samples((30, 19))
CONVERTED = ("qwen3_untied", "qwen2_moe")
FOLLOWING = {
    "following": Case("shallow", {"dp": 2}, {"tp": 2}),
    "following offloaded": Case("shallow", {"tp": 2}, {"dp": 2}, offload=True),
    "following adapters": Case("shallow", {"dp": 2}, SP, has_adapters=True, offload=True),
    "following in fp8": Case(
        "whole_blocks",
        {"dp": 2},
        SP,
        settings={"precision": "fp8_current", "checks": {"fp8_scores": True}},
    ),
}


@contextlib.contextmanager
def opened(model_dir, layout, **settings):
    trainer = MegatronTrainer(run_config(model_dir, layout, **settings))
    yield trainer
    trainer.close()
    renew_world()


def unfused_permutation():
    """Use Megatron's own expert permutation: the fused one is slow in Triton's interpreter."""
    settings = model.mixture_settings
    return patch.object(model, "mixture_settings", lambda *a, fused: settings(*a, fused=False))


def measure_all(directory, cases):
    return {
        name: measure(models_for(directory, layout), model_name, layout, settings, samples)
        for name, (model_name, layout, settings, samples) in cases.items()
    }


def measure(directory, name, layout, settings, samples):
    defaults = {"precision": "bf16", "checks": {"fp8_scores": True}}
    config = run_config(directory / name, layout, **(defaults | settings))
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "Cannot quantize input tensor")  # it would gather in bf16
        measured = measure_trainer(config, samples)
    renew_world()
    return measured


def train_on_trajectories(directory):
    """Return the masked gradient's error in the settings that the fp32 cases cannot cover."""
    teachers = {"wide": ModelConfig(path=str(directory / "wide"))}
    errors = {}
    for name, layout, settings, lengths in (
        ("cp2", {"cp": 2}, {"precision": "bf16"}, (900,)),
        ("fp8, Triton head", SP, {"precision": "fp8_current", "head": "auto"}, (9, 20)),
    ):
        model = directory / "shallow"
        checks = {"fp8_scores": True}
        with opened(model, layout, teachers=teachers, checks=checks, **settings) as trainer:
            errors[name] = masked_gradient_error(trainer, "wide", random_samples(lengths))
    return errors


def torch_attention_heads(directory):
    """Return the numbers of query and key heads that reach torch's attention, in several settings."""
    found = {}
    for precision, capability in (("bf16", (9, 0)), ("bf16", (8, 0)), ("fp32", (9, 0))):
        attend = Mock(wraps=functional.scaled_dot_product_attention)
        with (
            patch.object(torch.cuda, "get_device_capability", return_value=capability),
            patch.object(functional, "scaled_dot_product_attention", attend),
            opened(directory / "shallow", {}, precision=precision) as trainer,
        ):
            trainer.whole_batch.score(STUDENT, random_spans((9, 9)))
        heads = {(call.args[0].size(1), call.args[1].size(1)) for call in attend.call_args_list}
        found[precision, capability] = heads
    return found


def wide_heads_on_blackwell(directory):
    """Train heads of 256 channels with a sliding window, as the product does and in two wrong ways."""
    train = partial(measure, directory, "wide_heads", {}, {}, WIDE_SAMPLES)
    attend = Mock(wraps=functional.scaled_dot_product_attention)
    mistakes = {
        "unfused": patch.object(spec, "has_fused_attention", return_value=True),
        "cudnn": patch.object(attention, "sdpa_kernel", contextlib.nullcontext),
    }
    with patch.object(torch.cuda, "get_device_capability", return_value=(10, 0)):
        with (
            patch.object(attention, "QUERY_BLOCK", 8),
            patch.object(functional, "scaled_dot_product_attention", attend),
        ):
            found = {"measured": train()}
        for name, mistake in mistakes.items():
            with mistake, opened(directory / "wide_heads", {}, precision="bf16") as trainer:
                found[name] = error_of(trainer.whole_batch.sketch, WIDE_SAMPLES, nll)
    masks = [call.kwargs["attn_mask"] for call in attend.call_args_list]
    return found | {"mask": max(tuple(mask.shape) for mask in masks if mask is not None)}


def waiting(directory):
    with opened(directory / "shallow", {"dp": 2}) as trainer:
        late = collectives.broadcast_to_late_rank(trainer)
        return {"late rank": late, **collectives.waits_while_sampling(trainer)}


def rope_tables_kept(directory):
    """Return whether the RoPE angles of each of two passes are still in memory afterward."""
    tables = []
    with opened(directory / "shallow", {"dp": 2}) as trainer:
        rope = trainer._student.model.rotary_pos_emb
        rope.register_forward_hook(lambda _rope, _inputs, table: tables.append(weakref.ref(table)))
        for length in (9, 20):
            trainer.replica.score(STUDENT, random_spans((length,)))
        return [table() is not None for table in tables]


def cross_rope_limit(directory):
    with opened(directory / "shallow", {"tp": 2}) as trainer:
        return offsets.rope_at_its_limit(trainer)


def fp8_matmuls(directory):
    """Count the layers' matmuls by their operands, for each recipe and kind of pass."""
    counts = collections.Counter()
    operands = gemm._operands

    def counting(A, transA, B, transB):
        counts[type(A).__name__.removesuffix("Storage")] += 1
        return operands(A, transA, B, transB)

    found = {}
    for precision in ("fp8_current", "fp8_blockwise"):
        with (
            opened(directory / "qwen2_moe", SP | {"ep": 2}, precision=precision) as trainer,
            patch.object(gemm, "_operands", counting),
        ):
            for name in ("score", "step", "bf16 score"):
                counts.clear()
                trainer.scores_fp8 = name != "bf16 score"
                if name == "step":
                    trainer.whole_batch.step(random_samples((9, 20)), nll, learning_rate=1e-3)
                else:
                    trainer.whole_batch.score(STUDENT, random_spans((9, 20)))
                found[precision, name] = dict(counts)
    return found


def score_on_idle_rank(directory):
    """Score with one KV head per rank: first nothing, then one token, alone and beside others."""
    with opened(directory / "shallow", {"tp": 2}, precision="bf16") as trainer:
        short, long = random_spans((2, 9))
        return {
            "nothing": trainer.whole_batch.score(STUDENT, []),
            "alone": trainer.whole_batch.score(STUDENT, [short])[0],
            "packed": trainer.whole_batch.score(STUDENT, [short, long])[0],
        }


def resume_with_dropout(directory):
    """Return the losses of the steps after a checkpoint, from the first run and the resumed one."""
    lora = LoraConfig(rank=4, alpha=8, dropout=0.3)
    student = StudentConfig(path=str(directory / "shallow"), lora=lora)
    checkpoint = directory / "dropout.checkpoint"
    losses = []
    for resumed in (False, True):
        with opened(directory / "shallow", SP, precision="bf16", student=student) as trainer:
            step = partial(
                trainer.whole_batch.step, random_samples((9, 20)), nll, learning_rate=1e-2
            )
            if resumed:
                trainer.load(checkpoint)
            else:
                step()
                trainer.save(checkpoint, {})
            losses.append([step().loss, step().loss])
    return losses


def continue_cpu_checkpoint(directory):
    """Take the second step from the CPU's checkpoint, and save one for the CPU to take the third."""
    with opened(directory / "qwen3_untied", {"pp": 2}) as trainer:
        trainer.load(directory / "cpu.checkpoint")
        (loss,) = resuming.train(trainer, directory, "qwen3_untied", 1)
        trainer.save(directory / "gpu.checkpoint", {})
        return loss, resuming.train(trainer, directory, "qwen3_untied", 1)[0]


def continue_on_cpu(directory):
    """Take the third step from the GPUs' checkpoint. Runs in a process without emulated GPUs."""
    with contextlib.closing(MegatronTrainer(run_config(directory / "qwen3_untied", {}))) as trainer:
        trainer.load(directory / "gpu.checkpoint")
        return resuming.train(trainer, directory, "qwen3_untied", 1)[0]


def load_converted(directory):
    """Load converted checkpoints with Megatron's own loader; return the parameters that differ."""
    models = [(directory / name, directory / f"{name}.converted") for name in CONVERTED]
    wrong = load_everywhere({"tp2 sp": ParallelConfig(**SP)}, models, None, "cuda")
    renew_world()
    return wrong


def memory_around_make_room(directory):
    """Return the bytes that a rank gives back for a colocated engine, and its losses either way."""
    teachers = {"wide": ModelConfig(path=str(directory / "wide"))}
    samples = random_samples((9, 20))
    found = {}
    for makes_room in (False, True):
        with opened(directory / "shallow", {}, precision="bf16", teachers=teachers) as trainer:
            trainer.whole_batch.step(samples, nll, learning_rate=1e-3)
            trainer.whole_batch.score("wide", [sample.span for sample in samples])
            if makes_room:
                held = torch.cuda.memory_allocated()
                trainer.make_room()
                found["released"] = held - torch.cuda.memory_reserved()
            trainer.prefetch("wide")
            loss = trainer.whole_batch.step(samples, nll, learning_rate=1e-3).loss
            scores = trainer.whole_batch.score("wide", [sample.span for sample in samples])
            found[makes_room] = loss, np.concatenate(scores).tolist()
    return found


def sync_weights(directory, way):
    """Send the weights twice from rank 0's GPU to rank 1's, which stands for an engine's worker."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    with opened(directory / "shallow", {"tp": 2}, precision="bf16") as trainer:
        meeting = Meeting(
            host="127.0.0.1",
            port=trainer.broadcast(store.port),
            key=way,
            num_workers=1,
            timeout_s=120,
            mapped=way == "ipc",
            own_host="127.0.0.1",
        )
        link = broadcast.Link(meeting, trainer.rank, trainer.world.device)
        weights = [(name, tensor.clone()) for name, tensor in trainer.hf_tensors()]
        received = []
        with patch.object(broadcast, "PIECE_BYTES", 1 << 14), expandable_segments():
            for _ in range(2):
                if trainer.is_writer:
                    broadcast.send(link, weights, look=lambda: None)
                else:
                    tensors = list(broadcast.receive(link))
                    received.append(({str(one.device) for _, one in tensors}, checksum(tensors)))
                trainer.barrier()
        return trainer.join(received)


@contextlib.contextmanager
def expandable_segments():
    """Use the allocator setting that many sites export."""
    before = torch._C._accelerator_getAllocatorSettings()
    torch._C._accelerator_setAllocatorSettings("expandable_segments:True")
    yield
    torch._C._accelerator_setAllocatorSettings(before or "expandable_segments:False")


def cpu_workarounds():
    """Return which of the workarounds for CPUs are in effect during a call into Megatron."""
    with cpu.emulated_cuda():
        current = {name: getattr(owner, name, None) for owner, name, _ in cpu._STAND_INS}
    active = [name for name, value in current.items() if _is_from(value, cpu, adam)]
    kernels = (cpu_matmuls.multiply_bf16_in_fp32, cpu_matmuls.multiply_fp32_in_onednn)
    return active + [kernel.__name__ for kernel in kernels if kernel.cache_info().currsize]


def _is_from(value, *modules):
    return getattr(value, "__module__", None) in [module.__name__ for module in modules]
