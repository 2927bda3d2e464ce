"""Measures a model, a PEFT adapter or a GGUF file on the validation rows, with transformers alone.

Shape legend: B rows of a batch, T tokens of a row, N answer tokens, H hidden size, V vocabulary.
"""

import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import peft
import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer, GgufConfig

from megadistill.evaluate.conversations.style import DomainStyle
from megadistill.fitting.rows import num_shared
from megadistill.resolve import resolve
from megadistill.support.model_files import ADAPTER_CONFIG
from tools.fit_proof.rows import (
    ROOT,
    SPECIALIST,
    domain_records,
    general_prompts,
    out_of_scope_requests,
)
from tools.recover_proof.arms import BASE

DOMAIN_ROWS = 300
GENERAL_ROWS = 48
ANSWER_TOKENS = 40
OPENING_TOKENS = 8
"""The number of generated tokens from which an answer is classified as a label."""
BATCH_ROWS = 50
HEAD_ROWS = 256

Ids = list[int]


@dataclass(frozen=True, slots=True)
class Model:
    """A model in fp32, with its tokenizer."""

    module: Any
    tokenizer: Any

    @staticmethod
    def load(path: str) -> "Model":
        is_adapter = (Path(path) / ADAPTER_CONFIG).exists()
        is_gguf = path.endswith(".gguf")
        directory = resolve("model", BASE if is_adapter or is_gguf else path)
        source = directory
        options: dict[str, Any] = {}
        if is_gguf:
            source = Path(path).parent
            options["gguf_file"] = Path(path).name
            options["quantization_config"] = GgufConfig(dequantize=True)
        module: Any = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32, **options)
        if is_adapter:
            module = peft.PeftModel.from_pretrained(module, path).merge_and_unload()
        return Model(module, AutoTokenizer.from_pretrained(directory))

    def prompt(self, text: str) -> Ids:
        turns = [{"role": "user", "content": text}]
        return list(
            self.tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=False)
        )

    def answers(self, prompts: Sequence[Ids], limit: int) -> list[Ids]:
        """Generate greedy answers, which include their end of turn."""
        end = self.tokenizer.eos_token_id
        answers = {}
        for numbers, ids_BT, mask_BT, cache in self._batches(prompts, prompts):
            output_BT = self.module.generate(
                ids_BT,
                attention_mask=mask_BT,
                past_key_values=cache,
                do_sample=False,
                max_new_tokens=limit,
            )
            for number, ids in zip(numbers, output_BT[:, ids_BT.shape[1] :].tolist(), strict=True):
                answers[number] = ids[: ids.index(end) + 1] if end in ids else ids
        return [answers[number] for number in range(len(prompts))]

    def states(self, prompts: Sequence[Ids], answers: Sequence[Ids]) -> list[Tensor]:
        """Return the `[N, H]` final hidden states that predict each answer."""
        rows = [prompt + answer[:-1] for prompt, answer in zip(prompts, answers, strict=True)]
        states = {}
        for numbers, ids_BT, mask_BT, cache in self._batches(rows, prompts):
            start = cache.get_seq_length()
            hidden_BTH = self.module.model(
                input_ids=ids_BT[:, start:],
                attention_mask=mask_BT,
                position_ids=mask_BT.cumsum(1)[:, start:] - 1,
                past_key_values=cache,
            ).last_hidden_state
            for number, hidden_TH in zip(numbers, hidden_BTH, strict=True):
                states[number] = hidden_TH[-len(answers[number]) :].clone()
        return [states[number] for number in range(len(rows))]

    def _batches(
        self, rows: Sequence[Ids], prompts: Sequence[Ids]
    ) -> Iterator[tuple[list[int], Tensor, Tensor, Any]]:
        """Batch rows of similar lengths. The padding follows the system prompt, which is cached."""
        shared = min(num_shared(prompts[0][:-1], prompt) for prompt in prompts)
        prefix = prompts[0][:shared]
        cached = self.module.model(torch.tensor([prefix]), use_cache=True).past_key_values
        order = sorted(range(len(rows)), key=lambda number: len(rows[number]))
        for start in range(0, len(order), BATCH_ROWS):
            numbers = order[start : start + BATCH_ROWS]
            width = len(rows[numbers[-1]])
            ids_BT = torch.zeros(len(numbers), width, dtype=torch.long)
            mask_BT = torch.zeros_like(ids_BT)
            for index, number in enumerate(numbers):
                places = [*range(shared), *range(width - len(rows[number]) + shared, width)]
                ids_BT[index, places] = torch.tensor(rows[number])
                mask_BT[index, places] = 1
            cache = copy.deepcopy(cached)
            cache.batch_repeat_interleave(len(numbers))
            yield numbers, ids_BT, mask_BT, cache


@torch.no_grad()
def measure(path: str) -> dict[str, list[float]]:
    """Return each validation row's scores, and print the openings of some answers."""
    model = Model.load(path)
    records = domain_records(heldout=True)
    tokenizer = model.tokenizer
    prompts = [model.prompt(one.messages[-1]["content"]) for one in records[:DOMAIN_ROWS]]
    labels = [
        [*tokenizer.encode(one.answer), tokenizer.eos_token_id] for one in records[:DOMAIN_ROWS]
    ]
    is_right, domain_kl = _compared(model, SPECIALIST, "domain", prompts, labels)
    requests = out_of_scope_requests()
    openings = tokenizer.batch_decode(
        model.answers([model.prompt(text) for text in requests], OPENING_TOKENS),
        skip_special_tokens=True,
    )
    for request, opening in list(zip(requests, openings, strict=True))[::10]:
        print(f"{request!r} -> {opening!r}")
    style = DomainStyle.of(one.answer or "" for one in records)
    return {
        "domain": is_right,
        "domain_kl": domain_kl,
        "general_kl": general_kls(model),
        "labels": [float(style.matches(text)) for text in openings],
    }


@torch.no_grad()
def general_kls(model: Model) -> list[float]:
    """Return the mean KL from the base model on each of its answers to the general prompts."""
    prompts = [model.prompt(text) for text in general_prompts()[:GENERAL_ROWS]]
    return _compared(model, BASE, "general", prompts, None)[1]


def _compared(
    model: Model, teacher_path: str, side: str, prompts: list[Ids], answers: list[Ids] | None
) -> tuple[list[float], list[float]]:
    """Return whether greedy decoding gives each answer, and its mean KL from the teacher.

    Without `answers`, the teacher writes them.
    """
    file = ROOT / f"{side}_teacher.pt"
    if not file.exists():
        teacher = Model.load(teacher_path)
        answers = answers or teacher.answers(prompts, ANSWER_TOKENS)
        head_VH = teacher.module.lm_head.weight
        ROOT.mkdir(parents=True, exist_ok=True)
        torch.save((answers, teacher.states(prompts, answers), head_VH), file)
    answers, wanted, head_VH = torch.load(file)
    assert answers is not None
    lengths = [len(answer) for answer in answers]
    states = zip(
        torch.split(torch.cat(model.states(prompts, answers)), HEAD_ROWS),
        torch.split(torch.cat(wanted), HEAD_ROWS),
        strict=True,
    )
    greedy, divergences = [], []
    for own_NH, teacher_NH in states:
        own_NV = model.module.lm_head(own_NH).log_softmax(-1)
        teacher_NV = (teacher_NH @ head_VH.T).log_softmax(-1)
        greedy.append(own_NV.argmax(-1))
        divergences.append((teacher_NV.exp() * (teacher_NV - own_NV)).sum(-1))
    pairs = zip(torch.split(torch.cat(greedy), lengths), answers, strict=True)
    is_right = [float(found.tolist() == answer) for found, answer in pairs]
    return is_right, [float(part.mean()) for part in torch.split(torch.cat(divergences), lengths)]
