"""The baselines of cpu.py: TRL's trainer, and vLLM, PyTorch and Gloo on their own.

Each runs in its own process, which reads its task as a line of JSON and prints results as JSON
lines.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

PRECISIONS = {
    # The dtype of the student's weights, and of the matmuls if that differs.
    "bf16": ("bfloat16", False),
    "autocast": ("float32", True),
    "fp32": ("float32", False),
}


def wait_for_others() -> None:
    """Wait until all processes that are measured together are ready."""
    print(json.dumps("ready"), flush=True)
    sys.stdin.readline()


def sample(task: dict[str, Any]) -> None:
    """Time `vllm.LLM`, configured like our engines, as it samples and then reloads its weights.

    The weights are in the page cache.
    """
    from megadistill.config.inference import EngineConfig  # noqa: PLC0415 - each side imports its own
    from megadistill.inference.backend.vllm_arguments import (  # noqa: PLC0415
        IN_PROCESS,
        EngineSettings,
        vllm_arguments,
    )

    settings = EngineSettings(
        model=Path(task["model"]),
        precision=task["precision"],
        max_model_len=task["context"],
        gpu=False,
        limits=EngineConfig(max_num_seqs=task["together"]),
    )
    import vllm  # noqa: PLC0415

    engine = vllm.LLM(task["model"], **vllm_arguments(settings), **IN_PROCESS)
    prompts = [{"prompt_token_ids": ids} for ids in task["prompts"]]
    params = [
        vllm.SamplingParams(max_tokens=count, ignore_eos=True, seed=0, detokenize=False)
        for count in task["lengths"]
    ]
    engine.generate(prompts[:1], params[:1], use_tqdm=False)
    wait_for_others()
    begun = time.perf_counter()
    engine.generate(prompts, params, use_tqdm=False)
    sampled = time.perf_counter()
    engine.collective_rpc("reload_weights")
    print(json.dumps([sampled - begun, time.perf_counter() - sampled]), flush=True)


def passes(task: dict[str, Any]) -> None:
    """Time a step's forward and backward passes in transformers, without optimizer or packing.

    Right padding is harmless, because attention is causal.
    """
    import torch  # noqa: PLC0415
    from torch.nn.utils.rnn import pad_sequence  # noqa: PLC0415
    from transformers import AutoModelForCausalLM  # noqa: PLC0415

    load: Any = AutoModelForCausalLM.from_pretrained
    teacher, student = (load(task[one], dtype=task["dtype"]) for one in ("teacher", "model"))
    sequences = sorted(
        zip(task["sequences"], task["lengths"], strict=True), key=lambda one: len(one[0])
    )
    longest = len(sequences[-1][0])
    together = max(1, task["tokens"] // longest)

    def logprobs(model: Any, rows: list[tuple[list[int], int]]) -> torch.Tensor:
        """Compute the log-probabilities of the sampled tokens only."""
        ids_BT = pad_sequence([torch.tensor(ids) for ids, _ in rows], batch_first=True)
        hidden_BTD = model.model(ids_BT, use_cache=False).last_hidden_state
        pairs = [
            (hidden_TD[len(ids) - length - 1 : len(ids) - 1], ids_T[len(ids) - length : len(ids)])
            for (ids, length), hidden_TD, ids_T in zip(rows, hidden_BTD, ids_BT, strict=True)
        ]
        hidden_ND, ids_N = (torch.cat(parts) for parts in zip(*pairs, strict=True))
        logits_NV = model.lm_head(hidden_ND).float()
        return -torch.nn.functional.cross_entropy(logits_NV, ids_N, reduction="none")

    def step(rows: list[tuple[list[int], int]]) -> tuple[float, float]:
        begun = time.perf_counter()
        with torch.no_grad():
            taught_N = logprobs(teacher, rows)
        scored = time.perf_counter()
        own_N = logprobs(student, rows)
        (own_N * (own_N.detach() - taught_N)).sum().backward()  # type: ignore[no-untyped-call]
        return scored - begun, time.perf_counter() - scored

    step(sequences[-together:])
    wait_for_others()
    cuts = range(0, len(sequences), together)
    spent = [step(sequences[cut : cut + together]) for cut in cuts]
    print(json.dumps([sum(seconds) for seconds in zip(*spent, strict=True)]), flush=True)


def broadcast(task: dict[str, Any]) -> None:
    """Time a broadcast of one buffer from rank 0, and report the fastest of five."""
    import torch  # noqa: PLC0415
    import torch.distributed as dist  # noqa: PLC0415

    dist.init_process_group("gloo", task["store"], rank=task["rank"], world_size=task["size"])
    buffer = torch.zeros(int(task["bytes"]), dtype=torch.uint8)
    wait_for_others()
    spent = []
    for _ in range(5):
        dist.barrier()
        begun = time.perf_counter()
        dist.broadcast(buffer, 0)
        spent.append(time.perf_counter() - begun)
    print(json.dumps(min(spent)), flush=True)
    dist.destroy_process_group()


def train(task: dict[str, Any]) -> None:
    """Report the time and tokens of each step of TRL's `DistillationTrainer`."""
    sys.path.insert(0, task["trl"])
    from datasets import Dataset  # noqa: PLC0415
    from transformers import AutoTokenizer, TrainerCallback  # noqa: PLC0415
    from trl import DistillationConfig, DistillationTrainer  # noqa: PLC0415

    class Clock(TrainerCallback):
        begun = seconds = seen = 0.0

        def on_step_begin(self, *_: object, **__: object) -> None:
            self.begun = time.perf_counter()

        def on_step_end(self, *_: object, **__: object) -> None:
            self.seconds = time.perf_counter() - self.begun

        def on_log(self, *_: object, **told: Any) -> None:
            if num_tokens := told["logs"].get("num_tokens"):
                print(json.dumps([self.seconds, num_tokens - self.seen]), flush=True)
                self.seen = num_tokens

    weights, autocast = PRECISIONS[task["mode"]]
    teacher = "float32" if task["mode"] == "fp32" else "bfloat16"
    count = len(task["prompts"]) // task["steps"]
    settings = DistillationConfig(
        output_dir=task["folder"],
        per_device_train_batch_size=task["batch"],
        gradient_accumulation_steps=count // task["batch"],
        max_steps=task["steps"],
        max_completion_length=task["tokens"],
        learning_rate=1e-4,
        use_cpu=True,
        bf16=autocast,
        use_vllm=False,  # TRL cannot update the weights of vLLM's CPU build, which repacks them.
        gradient_checkpointing=False,
        shuffle_dataset=False,
        logging_steps=1,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        model_init_kwargs={"dtype": weights},
        teacher_model_init_kwargs={"dtype": teacher},
    )
    trainer = DistillationTrainer(
        model=task["model"],
        teacher_model=task["teacher"],
        args=settings,
        train_dataset=Dataset.from_list([{"prompt": one} for one in task["prompts"]]),
        processing_class=AutoTokenizer.from_pretrained(task["model"]),
        callbacks=[Clock()],
    )
    trainer.train()


if __name__ == "__main__":
    sides = {"vllm": sample, "torch": passes, "gloo": broadcast, "trl": train}
    sides[sys.argv[1]](json.loads(sys.stdin.readline()))
