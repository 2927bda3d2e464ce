"""The prompts that models write: general ones if there are too few, and a missing domain."""

from collections import Counter
from itertools import count

import pytest

from megadistill import Outcome
from megadistill.config import MixtureConfig, parse
from megadistill.data.records import Record, last_question
from megadistill.data.tokens.template import TOOLS, template_of
from megadistill.evaluate.benchmarks import read_questions
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.parts import Part
from megadistill.inference.requests import BatchResponse
from megadistill.prepare.general_prompts import WantedPrompts, write_general_prompts
from megadistill.recipes.pipeline.campaign.plan import NO_DOMAIN
from megadistill.recipes.pipeline.mixture.answers import ask_base
from megadistill.recipes.pipeline.mixture.composition import Composition
from megadistill.recipes.pipeline.mixture.prompts import Prompts
from megadistill.recipes.pipeline.mixture.rows import base_parts
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.pipeline.mixture.split import stored_split
from megadistill.recipes.pipeline.mixture.summary import NO_ANSWERS
from tests.helpers.tiny import make_bpe_tokenizer
from tests.recipes.pipeline.simulation import CONTROLS, QUICK, label, last_request
from tests.recipes.pipeline.test_domain import write
from tests.recipes.pipeline.written_runs import request_of, trainer_pools

SOURCES = Sources(
    composition=Composition(near_miss_attempts=0),
    size=8,
    earlier=[Record(id="card", prompt="Where is my card?", answer="card_issue")],
    general=[Record(id=f"river-{n}", prompt=f"Describe river {n}.") for n in range(4)],
    wanted_prompts=WantedPrompts(count=20, max_tokens=64),
    ignored=[TOOLS],
)


class Writer:
    """An engine that continues the n-th open user turn with `write(n)`, and echoes any other."""

    def __init__(self, tokenizer, write):
        self.tokenizer = tokenizer
        self.write = write

    def next_tokens(self, _):
        return {self.tokenizer.encode(" ")[-1]: -1.0, self.tokenizer.eos_token_id: -0.5}

    def generate(self, requests, _):
        for request in reversed(list(requests)):
            turn = self.tokenizer.decode(request.token_ids).rpartition("<|user|>")[2]
            question, end, _ = turn.partition("<|end|>")
            text = f"On: {question.strip()}{end}" if end else self.write(request.key)
            token_ids = self.tokenizer.encode(text, add_special_tokens=False)
            yield BatchResponse(key=request.key, token_ids=token_ids, finish_reason="stop")


def model_of(tokenizer, write=lambda n: f"Describe mountain {n}.<|end|>"):
    return Respondent(engine=Writer(tokenizer, write), tokenizer=tokenizer, context=4096)


def test_duplicates_test_prompts_and_unfinished_prompts_are_dropped(bpe_tokenizer):
    kept = ["How do tides work?", "Name three kinds of clouds."]
    ifeval = next(read_questions("ifeval", "packaged")).text
    texts = [*kept, kept[0], kept[1].upper(), "what is a prime", f"Hello! {ifeval}", "Hi", ""]
    texts = [*(f"{text}<|end|>" for text in texts), "This request never comes to"]
    wanted = WantedPrompts(count=len(texts), max_tokens=512, excluded=["What is a prime?"])
    model = model_of(bpe_tokenizer, lambda n: texts[n % len(texts)])
    assert write_general_prompts(model, wanted, seed=0) == kept


def test_written_prompts_are_trained_beside_the_given_ones_with_their_own_answers(bpe_tokenizer):
    answers = ask_base(model_of(bpe_tokenizer), SOURCES)
    rows = base_parts(SOURCES, answers, template_of(bpe_tokenizer))["general"]
    asked = Counter(row.student.id for row in rows if row.student.id.startswith(("riv", "writ")))
    assert (len(answers.prompts), len(asked), max(asked.values())) == (20, 24, 2)
    for row in rows:
        assert row.student.answer == f"On: {last_question(row.teacher.messages)}"


def test_the_given_prompts_are_used_if_the_template_marks_no_user_turn():
    template = "{% for message in messages %}{{ message.content }}<|end|>{% endfor %}"
    tokenizer = make_bpe_tokenizer(CONTROLS, chat_template=template, eos_token="<|end|>")
    answers = ask_base(model_of(tokenizer), SOURCES)
    assert (answers.prompts, len(answers.general)) == ([], 8 * SOURCES.composition.general_rows)


def test_engines_divide_the_writing():
    shares = [SOURCES.share(Part(index, 3)) for index in range(3)]
    assert sum(share.wanted_prompts.count for share in shares) == 20
    assert len({share.seed for share in shares}) == 3


def test_prompts_are_written_only_as_far_as_the_given_ones_are_too_few(inputs, tmp_path):
    def wanted(contexts, **settings):
        tree = {"name": "rows", "runs_dir": str(tmp_path), "base": {"path": str(inputs / "base")}}
        tree["domain"] = {"source": {"kind": "file", "path": str(inputs / "domain.jsonl")}}
        config = parse(MixtureConfig, tree | {"contexts": contexts, "refusals": False} | settings)
        return Prompts(config, stored_split(config)).sources([]).wanted_prompts

    assert wanted(4) is None
    default = wanted(1000)
    assert default.count > 500
    assert default.excluded, "the test's general prompts"
    own = write(tmp_path / "general.jsonl", [{"prompt": f"my task {n}"} for n in range(40)])
    assert wanted(1000, general=own).count == default.count - 40


@pytest.mark.integration
def test_the_users_general_prompts_are_trained_beside_the_packaged_ones(simulated, tmp_path):
    own = [f"my task {n}" for n in range(40)]
    file = write(tmp_path / "general.jsonl", [{"prompt": text} for text in own]).path
    simulated.recover_until("evaluate", "--general", file, "--method=fit", "steps=null")
    assert simulated.fits[0].general.path == file
    simulated.output = tmp_path / "trained"
    simulated.recover_until("evaluate", "--general", file, "steps=8")
    requests = list(
        map(request_of, trainer_pools(simulated.runs["conversations"])["general"].train)
    )
    assert 8 <= sum("my task" in text.lower() for text in requests) < len(requests) / 2


@pytest.mark.integration
def test_without_a_domain_the_specialist_writes_the_prompts_and_the_answers(simulated, capsys):
    numbers = count()

    def specialist(prompt):
        if "<|end|>" in last_request(prompt):
            return label(prompt) or "label_0"
        return f"Sort question {next(numbers)} please.<|end|>"

    simulated.replies["specialist"] = specialist
    models = (simulated.inputs / "specialist", "--base", simulated.inputs / "base")
    words = ("--output", simulated.output, "--gpus=0", "probes=0", *QUICK)
    assert simulated.run("recover", *models, *words) == 0
    assert simulated.started == ["domain_prompts", "rows", "conversations", "evaluate"]
    assert NO_DOMAIN in capsys.readouterr().out
    rows = trainer_pools(simulated.runs["conversations"])["domain"].train
    assert all(one.answer == label(request_of(one)) is not None for one in rows)
    outcome = Outcome.read(simulated.output)
    assert {NO_DOMAIN, NO_ANSWERS} <= set(outcome.caveats)
    assert outcome.metrics["domain"].scope.startswith("Agreement with the specialist")
