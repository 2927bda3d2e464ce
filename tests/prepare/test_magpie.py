"""Sampling prompts from scripted models, with the shards in this process."""

import json
import math
from collections import Counter

import pytest
from typer.testing import CliRunner

from megadistill.commands.cli import app
from megadistill.commands.cli.check import problem_of
from megadistill.config import PromptsConfig, kind_of, parse
from megadistill.evaluate.benchmarks import read_questions
from megadistill.inference.requests import BatchResponse
from megadistill.inference.rollout.seeds import seed_for
from megadistill.prepare.magpie import read_summary, run_sampling
from tests.helpers.chat_templates import make_chat_tokenizer
from tests.helpers.tiny import write_model_config
from tests.inference.scripted import Killed, use_engines
from tests.launch.in_process import shards_in_process

END = "<|im_end|>"
GOOD = ["Why is the sea salty?", "Write a haiku.", "Where is Oslo?", "What makes tides rise?"]
FIRST_LOGPROB = -0.5


class Models:
    """The engines of both models. Candidate N is `texts[N]`, whose first token is always W."""

    def __init__(self, path):
        self.path = path
        self.texts = [text + END for text in GOOD]
        self.nll = dict.fromkeys(GOOD, 1.0)
        """The second model's NLL per token, by prompt. The first model's is always 1."""
        self.tokenizer = make_chat_tokenizer("qwen3")
        self.first_tokens = {self.encode("W")[0]: FIRST_LOGPROB, self.encode(END)[0]: 0.0}
        self.started, self.sampled, self.answered, self.scored, self.firsts = [], [], [], [], []
        self.kill_at = None
        self.save("base", self.tokenizer)
        other = make_chat_tokenizer("qwen3")
        other.chat_template = "Be a doctor." + other.chat_template
        self.save("other", other)

    def save(self, name, tokenizer):
        tokenizer.save_pretrained(write_model_config(self.path / name, vocab_size=400))

    def encode(self, text):
        return self.tokenizer.encode(text, add_special_tokens=False)

    def start(self, settings):
        self.started.append(settings.model.name)
        return self

    def next_tokens(self, token_ids):
        assert self.tokenizer.decode(token_ids) == "<|im_start|>user\n"
        return self.first_tokens

    def generate(self, requests, sampling):
        for request in reversed(list(requests)):
            text = self.tokenizer.decode(request.token_ids)
            if text.endswith("assistant\n"):
                self.answered.append(text)
                ids = self.encode("a long answer that is cut short by the limit")
            else:
                if len(self.sampled) == self.kill_at:
                    raise Killed
                assert request.seed == seed_for(0, 0, "prompt", request.key)
                assert self.encode(END)[0] in request.stop_ids
                self.sampled.append(request.key)
                self.firsts.append(text[-1])
                ids = self.encode(self.texts[request.key][1:])
            reason = "length" if len(ids) > sampling.max_tokens else "stop"
            ids = ids[: sampling.max_tokens]
            logprobs = [-1.0] * len(ids) if request.logprobs else ()
            yield BatchResponse(
                key=request.key, token_ids=ids, finish_reason=reason, logprobs=logprobs
            )

    def mean_nll(self, sequences):
        split = [(ids[:-length], ids[-length:]) for ids, length in sequences]
        texts = [tuple(map(self.tokenizer.decode, parts)) for parts in split]
        self.scored += texts
        return [nll for text in texts for p, nll in self.nll.items() if p in "".join(text)]

    def close(self):
        pass

    def config(self, **changes):
        tree = {
            "name": "tiny",
            "runs_dir": str(self.path),
            "device": "cpu",
            "model": {"path": str(self.path / "base")},
            "count": len(self.texts),
            "candidates": len(self.texts),
            "contamination": {"benchmarks": {"ifeval": None}},
        }
        return parse(PromptsConfig, tree | changes)

    @property
    def against(self):
        return {"path": str(self.path / "other")}

    def rows(self, name="tiny"):
        lines = (self.path / name / "prompts.jsonl").read_text().splitlines()
        return [json.loads(line) for line in lines]


@pytest.fixture
def models(tmp_path, monkeypatch):
    models = Models(tmp_path)
    use_engines(monkeypatch, models.start)
    with shards_in_process([]):
        yield models


def test_every_filter_drops_and_counts_its_prompts(models):
    benchmark_item = min((item.text for item in read_questions("ifeval", "packaged")), key=len)
    long = "Write a long story about a lighthouse keeper who counts every wave that hits the rock"
    held_out = "which of these three harbors has the highest tide in spring"
    texts = [
        *GOOD[:2],
        GOOD[0],
        long,
        f"{long} today",
        "Why?",
        "What <think> is this",
        "Write " + "on and " * 9,
        "What is \ufffd here",
        f"Well. {benchmark_item}",
        "Where is my card?",
        f"Well, {held_out}?",
    ]
    models.texts = [*(text + END for text in texts), "W" + "x" * 300, "Who is it<|im_start|>"]
    file = models.path / "test.jsonl"
    file.write_text(
        "".join(json.dumps({"prompt": p}) + "\n" for p in ("where is MY card", held_out))
    )
    exclude = [{"kind": "file", "path": str(file)}]
    config = models.config(contamination={}, exclude=exclude, shards={"count": 2})
    printed = run_sampling(config)
    assert [row["prompt"] for row in models.rows()] == [*GOOD[:2], long]
    summary = read_summary(config)
    assert summary.dropped == {
        "duplicate": 1,
        "near duplicate": 1,
        "too short": 1,
        "control tokens": 2,
        "repetitive": 1,
        "invalid characters": 1,
        "in ifeval": 1,
        "in `exclude`": 2,
        "did not end": 1,
    }
    assert all(reason in printed for reason in summary.dropped)
    assert "warning: count: only 3 of the 14" in printed
    assert not models.answered


def test_divergence_keeps_the_most_disputed_answers_in_sampling_order(models):
    models.nll = dict(zip(GOOD, [2.0, 0.5, 3.0, 1.5], strict=True))
    models.texts.append(f"Why?{END}")
    printed = run_sampling(models.config(against=models.against, count=2, answer_tokens=4))
    assert [(r["prompt"], r["score"]) for r in models.rows()] == [(GOOD[0], 4.0), (GOOD[2], 8.0)]
    assert models.started == ["base", "other"]
    assert len(models.answered) == len(GOOD)
    chat = f"Be a doctor.<|im_start|>user\n{GOOD[0]}{END}\n<|im_start|>assistant\n"
    answer = models.tokenizer.decode(models.encode("a long answer")[:4])
    assert models.scored[0] == (chat, answer)
    assert "warning" not in printed


def test_likelihood_scores_the_prompt_itself_per_token(models):
    models.nll = dict(zip(GOOD, [2.0, 0.5, 3.0, 1.5], strict=True))
    run_sampling(models.config(against=models.against, prefer="likelihood", count=1))
    length = len(models.encode(GOOD[2] + END))
    (row,) = models.rows()
    assert row["prompt"] == GOOD[2]
    assert row["score"] == pytest.approx(3 + (FIRST_LOGPROB - (length - 1)) / length, abs=1e-4)
    assert models.scored[0] == ("Be a doctor.<|im_start|>user\n", GOOD[0] + END)
    assert not models.answered


def test_the_first_token_is_sampled_at_its_own_temperature(models):
    models.first_tokens = {
        models.encode("W")[0]: math.log(0.9),
        models.encode("V")[0]: math.log(0.1),
    }
    models.texts = models.texts[:1] * 400
    run_sampling(models.config(shards={"block": 400}))
    share = Counter(models.firsts)["V"] / 400
    assert share == pytest.approx(0.1**0.5 / (0.1**0.5 + 0.9**0.5), abs=0.06)


def test_no_candidate_is_sampled_twice_after_an_interruption_or_a_change(models):
    models.kill_at = 2
    with pytest.raises(Killed):
        run_sampling(models.config(count=3, candidates=3))
    models.kill_at = None
    run_sampling(models.config(count=3, candidates=3))
    run_sampling(models.config(shards={"count": 2}))
    assert sorted(models.sampled) == [0, 1, 2, 3]
    assert [row["prompt"] for row in models.rows()] == GOOD


def test_a_rerun_leaves_the_prompts_of_its_own_settings(models):
    for count in (1, 2, 1):
        run_sampling(models.config(against=models.against, count=count))
        assert len(models.rows()) == count
    assert models.started == ["base", "other"]


def test_no_usable_prompt_is_an_error_that_says_why(models):
    with pytest.raises(ValueError, match=r"did not end: 4.*max_tokens"):
        run_sampling(models.config(max_tokens=4, against=models.against))
    assert models.started == ["base"]


def test_bad_inputs_are_reported_before_anything_is_written(models):
    models.save("foreign", make_chat_tokenizer("qwen3", "sentencepiece"))
    missing = str(models.path / "missing.jsonl")
    for changes, message in [
        ({"against": {"path": str(models.path / "foreign")}}, r"against\.path.*foreign"),
        ({"contamination": {"benchmarks": {"ifeval": missing}}}, r"benchmarks\.ifeval.*missing"),
        ({"exclude": [{"kind": "file", "path": missing}]}, r"missing\.jsonl"),
        ({"prefer": "likelihood"}, "prefer.*against"),
        ({"candidates": 2}, "candidates: found 2"),
        ({"model": {"path": "m", "options": ["--x"]}}, r"model\.options"),
    ]:
        with pytest.raises(ValueError, match=message):
            run_sampling(models.config(**changes))
    assert not (models.path / "tiny").exists()


def test_naming_a_benchmark_does_not_turn_off_ifeval(models):
    config = models.config(contamination={"benchmarks": {"gpqa_diamond": "hub"}})
    assert config.contamination.benchmarks == {"ifeval": "packaged", "gpqa_diamond": "hub"}


def test_the_command_takes_a_model_and_resumes_from_its_directory(models):
    def generate(*words):
        return CliRunner().invoke(app, ["data", "generate", *words])

    output = models.path / "007"
    words = [str(models.path / "base"), "device=cpu", "--output", str(output)]
    words += ["contamination.benchmarks.ifeval=null", "--against", models.against["path"]]
    assert str(output / "prompts.jsonl") in generate(*words, "--count", "2").output
    assert generate(str(output), "candidates=4", "--count", "3").exit_code == 0
    assert "--output" in generate(str(output), "--output", "prompts.jsonl").output
    assert len(models.rows("007")) == 3
    assert models.started == ["base", "other"]
    assert kind_of(output / "config.yaml") == "prompts"
    assert "model.path" in problem_of(str(output / "config.yaml"), with_models=True)  # No weights.
