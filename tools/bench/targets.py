"""Compare two ways to store a teacher's scores: its final hidden states, or its top K log-probs.

The base model teaches its specialist on its own greedy answers to packaged general prompts, as at
the start of a recovery. Errors are relative to the full-vocabulary loss in fp32, and gradients are
with respect to the student's logits.

Shape legend: B prompts, L positions, T answer tokens, D hidden size, V vocabulary, K kept tokens.
"""

import argparse
import json
from collections.abc import Callable
from functools import partial
from importlib.resources import files
from typing import Any

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.resolve import resolve

PROMPTS = 16
ANSWER_TOKENS = 32
ENTRY_BYTES = 8
"""The size of a token ID and its log-prob."""

Target = Callable[[Tensor], tuple[Tensor, Tensor]]
"""The student's log-probs -> the teacher's and the student's over the outcomes that are stored."""


@torch.no_grad()
def score(base: str, specialist: str) -> tuple[Tensor, Tensor, Tensor]:
    """Return the teacher's hidden states, its LM head, and the student's logits."""
    tokenizer = AutoTokenizer.from_pretrained(resolve("model", base), padding_side="left")
    teacher: Any
    student: Any
    teacher, student = (
        AutoModelForCausalLM.from_pretrained(resolve("model", name), dtype=torch.float32)
        for name in (base, specialist)
    )
    rows = (files("megadistill.data") / "sets/general_prompts.jsonl").read_bytes().splitlines()
    chats = [[{"role": "user", "content": json.loads(row)["prompt"]}] for row in rows[:PROMPTS]]
    inputs: Any = tokenizer.apply_chat_template(
        chats, add_generation_prompt=True, padding=True, return_tensors="pt"
    )
    ids_BL = teacher.generate(**inputs, max_new_tokens=ANSWER_TOKENS, do_sample=False)
    start = inputs["input_ids"].shape[1]
    is_answer_BL = ids_BL[:, start:] != tokenizer.pad_token_id
    mask_BL = torch.cat([inputs["attention_mask"], is_answer_BL], 1)
    teacher_TD, student_TD = (
        model.model(ids_BL, mask_BL).last_hidden_state[:, start - 1 : -1][is_answer_BL]
        for model in (teacher, student)
    )
    return teacher_TD, teacher.lm_head.weight.detach(), student.lm_head(student_TD)


def whole(teacher_TV: Tensor, student_TV: Tensor) -> tuple[Tensor, Tensor]:
    """Keep the whole vocabulary."""
    return teacher_TV, student_TV


def top_k(
    teacher_TV: Tensor, student_TV: Tensor, *, size: int, tail: bool
) -> tuple[Tensor, Tensor]:
    """Keep the teacher's top tokens, and either renormalize or add a bucket for all others."""
    ids_TK = teacher_TV.topk(size).indices

    def kept(logprobs_TV: Tensor) -> Tensor:
        kept_TK = logprobs_TV.gather(1, ids_TK)
        if not tail:
            return kept_TK.log_softmax(1)
        others_T = logprobs_TV.scatter(1, ids_TK, -torch.inf).logsumexp(1)
        return torch.cat([kept_TK, others_T[:, None]], 1)

    return kept(teacher_TV), kept(student_TV)


def losses(logits_TV: Tensor, target: Target) -> list[tuple[float, Tensor]]:
    """Return the forward and the reverse KL per token, each with its gradient."""
    pair = target(logits_TV.requires_grad_().log_softmax(1))
    values = [(p.exp() * (p - q)).sum(1).mean() for p, q in (pair, pair[::-1])]
    return [(kl.item(), torch.autograd.grad(kl, logits_TV, retain_graph=True)[0]) for kl in values]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("base")
    parser.add_argument("specialist")
    options = parser.parse_args()
    hidden_TD, head_VD, logits_TV = score(options.base, options.specialist)
    teacher_TV = (hidden_TD @ head_VD.T).log_softmax(1)
    rounded_TV = (hidden_TD.bfloat16().float() @ head_VD.T).log_softmax(1)
    state_bytes = 2 * hidden_TD.shape[1]
    targets = [("Hidden states in bf16", state_bytes, partial(whole, rounded_TV))]
    for size in (16, state_bytes // ENTRY_BYTES, 1024):
        for tail, name in ((False, "renormalized"), (True, "with a tail bucket")):
            target = partial(top_k, teacher_TV, size=size, tail=tail)
            targets.append((f"Top {size:,}, {name}", ENTRY_BYTES * size, target))
    exact = losses(logits_TV, partial(whole, teacher_TV))
    print(f"{len(hidden_TD)} tokens, forward KL {exact[0][0]:.3f}, reverse KL {exact[1][0]:.3f}\n")
    print("| Stored | Bytes per token | Forward KL | Its gradient | Reverse KL | Its gradient |")
    print("| --- " * 6 + "|")
    for name, num_bytes, target in targets:
        cells = [name, f"{num_bytes:,}"]
        for (kl, grad_TV), (true, true_TV) in zip(losses(logits_TV, target), exact, strict=True):
            error = (grad_TV - true_TV).norm() / true_TV.norm()
            cells += [f"{kl / true - 1:+.2%}", f"{error:.1%}"]
        print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
