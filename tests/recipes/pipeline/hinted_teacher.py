"""A scripted base model that answers the hinted prompts of a simulated pipeline."""

import re
from dataclasses import dataclass, replace

from megadistill.evaluate.respondent import Respondent
from megadistill.inference.requests import BatchResponse
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.mixture import answers
from tests.recipes.pipeline.simulation import write_base_answers

FACTS = [
    {"id": f"f{n}", "prompt": f"What is the code of depot {n}?", "answer": f"Code {7000 + n}"}
    for n in range(80)
]
THOUGHT = "Let me recall this depot."
REPLY = "- Hello, I have good news for everyone who asked, so listen: **{code}**"


@dataclass
class HintedEngine:
    """Knows only the code in its prompt, and writes one kind of text."""

    tokenizer: object
    thought: str
    reply: str

    def generate(self, requests, sampling):
        tokenizer = self.tokenizer
        for request in requests:
            prompt = tokenizer.decode(request.token_ids)
            text = "" if prompt.rstrip().endswith("</think>") else self.thought
            text += self.reply.format(code=re.search(r"7\d{3}|\Z", prompt)[0])
            token_ids = tokenizer.encode(text, add_special_tokens=False)
            token_ids.append(tokenizer.eos_token_id)
            yield BatchResponse(key=request.key, token_ids=token_ids, finish_reason="stop")


def write_taught_answers(arguments, output, thoughts=(), reply=REPLY):
    """Write the output of a mixture's `answer` shard. Its hinted rounds run the real code."""
    write_base_answers(arguments, output)
    sources = replace(
        arguments.read_sources(), size=0, wanted_prompts=None, safety=(), abilities=()
    )
    tokenizer = load_tokenizer(arguments.model.served.path)
    engine = HintedEngine(tokenizer, f"<think>{THOUGHT}</think>" if thoughts else "", reply)
    model = Respondent(engine=engine, tokenizer=tokenizer, context=8192)
    hinted = answers.ask_base(model, sources).hinted
    answers.write_answers(output, replace(answers.read_answers(output), hinted=hinted))
