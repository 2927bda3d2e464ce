"""TRL's side of the GPU benchmark: `DistillationTrainer` with colocated vLLM, in its best settings.

- Trained weights are fp32 under bf16 autocast, like our master weights. Frozen ones are bf16.
- The loss is TRL's own chunked reverse KL, and the optimizer is fused AdamW.
- Liger's kernels replace the norms, RoPE and SwiGLU of the student, and also of the teacher.
- No micro-batch is padded, so SDPA runs a causal flash kernel without a mask.
- vLLM never sleeps, and its KV cache just holds the step, which leaves the rest for activations.
- Activations are recomputed only after TRL has run out of memory.
"""

import gc
import json
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict
from itertools import cycle, islice, pairwise
from statistics import fmean
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback
from transformers.integrations.liger import apply_liger_kernel
from trl import DistillationConfig, DistillationTrainer
from trl.generation import vllm_generation

from tools.bench.step.cases import TrlMemory
from tools.bench.step.task import Result, Task, serve


def now() -> float:
    """Return the time once the GPU has finished its work."""
    torch.cuda.synchronize()
    return time.perf_counter()


class Clock(TrainerCallback):
    """The times of one call of `train`, with those of sampling and weight sync after the warmup."""

    def __init__(self, generation: Any, lengths: list[int]) -> None:
        self._lengths = lengths
        self._generate = self._timed("sampling", generation.generate)
        generation.generate = self._sample
        generation.sync_weights = self._timed("weight sync", generation.sync_weights)

    def on_train_begin(self, *_: object, **__: object) -> None:
        self.ends = [now()]
        self.phases_s: dict[str, float] = defaultdict(float)
        self.tokens: list[int] = []

    def on_step_end(self, *_: object, **__: object) -> None:
        self.ends.append(now())

    def _timed(self, phase: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: Any, **kwargs: Any) -> Any:
            start = now()
            result = method(*args, **kwargs)
            if len(self.ends) > 1:
                self.phases_s[phase] += now() - start
            return result

        return timed

    def _sample(self, *args: Any, **kwargs: Any) -> Any:
        prompts, responses, *others = self._generate(*args, **kwargs)
        if len(self.ends) > 1:
            self.tokens.append(sum(map(len, responses)))
        else:
            # The warmup trains on full lengths. cuDNN builds a plan for each new one, which a long
            # run would have cached, and a lack of memory shows before the long responses.
            pairs = zip(responses, self._lengths, strict=True)
            responses = [list(islice(cycle(ids), length)) for ids, length in pairs]
        return prompts, responses, *others


def build_trainer(task: Task, memory: TrlMemory) -> Any:
    """Load the models and start vLLM, with the hyperparameters of our run."""
    config = task.config
    optimizer = config.optimizer
    lora = config.student.lora
    settings = {
        "output_dir": str(task.folder / "trl"),
        "max_steps": task.steps + 1,
        "max_completion_length": task.case.max_tokens,
        "beta": 1.0,
        "learning_rate": optimizer.lr,
        "lr_scheduler_type": "constant",
        "max_grad_norm": optimizer.clip_grad,
        "optim": "adamw_torch_fused",
        "bf16": True,
        # PEFT keeps the adapters of a bf16 model in fp32.
        "model_init_kwargs": {"dtype": "bfloat16" if lora else "float32"},
        "teacher_model_init_kwargs": {"dtype": "bfloat16"},
        "use_liger_kernel": True,
        "use_vllm": True,
        "vllm_max_model_length": config.context,
        "pad_to_multiple_of": task.case.prompt_tokens,
        "shuffle_dataset": False,
        "logging_steps": 1,
        "report_to": [],
        "save_strategy": "no",
        "disable_tqdm": True,
    }
    arguments = DistillationConfig(**settings | memory_settings(task, memory) | task.trl_settings)
    if "vllm_gpu_memory_utilization" not in task.trl_settings:
        engine = vllm_generation.LLM
        vllm_generation.LLM = lambda **given: engine(**given | task.cache_arguments())
    lines = task.prompts_file.read_text(encoding="utf-8").splitlines()
    chats = [[{"role": "user", "content": json.loads(line)["prompt"]}] for line in lines]
    trainer = DistillationTrainer(
        model=config.student.path,
        teacher_model=config.teachers["teacher"].path,
        args=arguments,
        train_dataset=Dataset.from_dict({"prompt": chats}),
        peft_config=lora and LoraConfig(r=lora.rank, lora_alpha=int(lora.alpha), target_modules=list(lora.modules)),
    )  # fmt: skip
    if arguments.use_liger_kernel:
        for teacher in trainer.teacher_models.values():
            apply_liger_kernel(teacher, None)  # type: ignore[no-untyped-call]
    return trainer


def memory_settings(task: Task, memory: TrlMemory) -> dict[str, Any]:
    """Translate a micro-batch size and the choice to recompute into TRL's arguments."""
    return {
        "per_device_train_batch_size": memory.micro_batch,
        "gradient_accumulation_steps": task.case.responses // memory.micro_batch,
        "gradient_checkpointing": memory.recompute,
        "activation_checkpointing": memory.recompute,
    }


def fits(trainer: Any, settings: dict[str, Any]) -> bool:
    """Train from the first step with these settings, and return whether the memory sufficed."""
    vars(trainer.args).update(settings)
    trainer._train_batch_size = trainer.args.train_batch_size
    # These would continue the step in which an earlier attempt ran out of memory.
    trainer._step = 0
    trainer._last_loaded_step = -1
    trainer.model.zero_grad()
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    try:
        trainer.train()
    except torch.OutOfMemoryError:
        print(f"TRL ran out of memory with {settings}.", flush=True)
        return False
    return True


def prepare(task: Task) -> Callable[[], Result]:
    """Build the trainer, and return a function that times it in the best settings that fit."""
    choices = list(task.case.trl)
    if task.trl_memory is not None:
        choices.insert(0, task.trl_memory)
    trainer = build_trainer(task, choices[0])
    clock = Clock(trainer.vllm_generation, task.case.lengths)
    trainer.add_callback(clock)

    def measure() -> Result:
        memory = next((one for one in choices if fits(trainer, memory_settings(task, one))), None)
        if memory is None:
            raise MemoryError(f"TRL ran out of memory with each of {choices}.")
        task.check_tokens(clock.tokens)
        warmup_s, *steps_s = (end - begin for begin, end in pairwise(clock.ends))
        phases_s = {name: seconds / task.steps for name, seconds in clock.phases_s.items()}
        return {
            "steps_s": steps_s,
            "phases_s": phases_s | {"rest": fmean(steps_s) - sum(phases_s.values())},
            "warmup_s": warmup_s,
            "allocated_peak_gib": torch.cuda.max_memory_allocated() / 2**30,
            "settings": asdict(memory) | task.trl_settings,
            "out_of_memory": [asdict(one) for one in choices[: choices.index(memory)]],
        }

    return measure


if __name__ == "__main__":
    serve(prepare)
