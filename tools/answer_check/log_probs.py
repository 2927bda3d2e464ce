"""The alternative to an entailment model: the writer's log-probs of an answer."""

from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer


class Reader:
    """A causal language model that reads a question, with or without its evidence."""

    def __init__(self, directory: Path) -> None:
        self._tokenizer = AutoTokenizer.from_pretrained(directory)
        self._model = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)

    @torch.inference_mode()
    def log_prob(self, evidence: str, question: str, answer: str) -> float:
        """Return the mean log-prob of the answer's tokens."""
        prompt = self._tokenizer.encode(f"{evidence}\nQuestion: {question}\nAnswer:".lstrip())
        reply = self._tokenizer.encode(f" {answer}", add_special_tokens=False)
        output = self._model(torch.tensor([prompt + reply[:-1]]), logits_to_keep=len(reply))
        return -torch.nn.functional.cross_entropy(output.logits[0], torch.tensor(reply)).item()
