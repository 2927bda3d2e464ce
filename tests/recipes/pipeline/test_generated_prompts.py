"""The base model writes general prompts if a mixture would repeat the packaged ones too often."""

import json
from collections import Counter
from dataclasses import replace

import pytest

from megadistill.config.data import FileSource
from megadistill.data.records import Record, last_question
from megadistill.data.sources import source_records
from megadistill.data.tokens.template import TOOLS, template_of
from megadistill.evaluate.benchmarks import read_questions
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.parts import Part
from megadistill.inference.requests import BatchResponse
from megadistill.prepare.general_prompts import WantedPrompts, write_general_prompts
from megadistill.recipes.pipeline.mixture.answers import ask_base
from megadistill.recipes.pipeline.mixture.composition import Composition
from megadistill.recipes.pipeline.mixture.rows import base_parts
from megadistill.recipes.pipeline.mixture.sources import Sources
from megadistill.recipes.pipeline.mixture.stage import MixtureStage
from tests.helpers.tiny import make_bpe_tokenizer
from tests.recipes.pipeline.conftest import CONTROLS
from tests.recipes.pipeline.plans import planned
from tests.recipes.pipeline.simulation import on

SOURCES = Sources(
    recipe=Composition(near_miss_attempts=0),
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
    assert (answers.prompts, len(answers.general)) == ([], 8 * SOURCES.recipe.general_rows)


def test_engines_divide_the_writing():
    shares = [SOURCES.share(Part(index, 3)) for index in range(3)]
    assert sum(share.wanted_prompts.count for share in shares) == 20
    assert len({share.seed for share in shares}) == 3


@pytest.mark.parametrize("hardware", [{"steps": 1000}, on(1, 1)])
def test_prompts_are_planned_only_if_the_packaged_ones_are_too_few(
    recover_settings, tmp_path, hardware
):
    settings = recover_settings | hardware
    context, plan = planned(settings, tmp_path / "long")
    stage = MixtureStage(context, plan.mixture)
    wanted = [one.arguments.read_sources().wanted_prompts for one in stage.base_stage().shards]
    assert sum(one.count for one in wanted) == plan.mixture.written_prompts > 500
    assert len(wanted[0].excluded) >= context.general.validation.count + context.general.test.count
    assert stage.base_s() > MixtureStage(context, replace(plan.mixture, written_prompts=0)).base_s()
    assert (
        planned(settings | {"minutes": 1, "steps": 5}, tmp_path / "short")[
            1
        ].mixture.written_prompts
        == 0
    )


def test_a_few_general_prompts_replace_neither_the_written_nor_the_held_out_ones(
    recover_settings, tmp_path
):
    def prompts(rows):
        return [
            last_question(one.messages) for one in source_records(FileSource(path=str(rows.path)))
        ]

    settings = recover_settings | {"steps": 1000}
    default, without = planned(settings, tmp_path / "without")
    packaged = prompts(default.general.test)
    own = [*(f"my task {n}" for n in range(40)), *packaged[:10]]
    file = tmp_path / "general.jsonl"
    file.write_text("".join(json.dumps({"prompt": text}) + "\n" for text in own))
    context, plan = planned(settings | {"general": {"kind": "file", "path": str(file)}}, tmp_path)
    trained, tested = prompts(context.general.train), prompts(context.general.test)
    assert plan.mixture.written_prompts == without.mixture.written_prompts - len(trained)
    assert [text in own for text in tested[:4]] == [True, False, True, False]
    assert len(tested) == context.general.test.count
    assert set(tested) > set(packaged[10:])
    assert not set(tested) & set(trained)
