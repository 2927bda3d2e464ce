"""The rows of a fit on GPUs or of models that reason, whose answers come from a scripted engine."""

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from megadistill.config import parse
from megadistill.config.data import FileSource
from megadistill.config.fit import FitConfig
from megadistill.config.inference import EngineConfig
from megadistill.inference.requests import BatchResponse
from megadistill.models.architectures.families import read_spec
from megadistill.recipes.fit import answers, calibration, sizes
from megadistill.recipes.fit.calibration import choose_length_sample, choose_rows
from megadistill.recipes.fit.chunks import FIRST_TOKEN_WEIGHT, make_chunks
from megadistill.recipes.fit.decisions import with_decisions
from megadistill.recipes.fit.lengths import choose_sized_rows
from megadistill.recipes.fit.rows import TokenRow, num_distinct_tokens
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import write_model_config
from tests.inference.scripted import use_engines
from tests.recipes.fit.chat_models import questions, write_rows

SHAPE = {"vocab_size": 512, "max_position_embeddings": 32768}
THOUGHT = "<think>\n" + "So that is it. " * 30 + "\n</think>\n\n"
PROSE = "So that is it. " * 30


@pytest.fixture(scope="module")
def tokenizer():
    return chat_tokenizer("qwen3")


@pytest.fixture(scope="module")
def models(tmp_path_factory, tokenizer):
    root = tmp_path_factory.mktemp("models")
    for name in ("base", "specialist"):
        tokenizer.save_pretrained(write_model_config(root / name, **SHAPE))
        (root / name / "model.safetensors").write_text(name)
    return root


@pytest.fixture(scope="module")
def packaged():
    """A 32nd of the packaged prompts."""
    return calibration.general_records(None, 0)[::32]


@pytest.fixture
def config_of(models, packaged, tmp_path, monkeypatch):
    monkeypatch.setattr(calibration, "general_records", lambda *_: packaged)

    def config(rows=60, **settings):
        rows = questions(rows) if isinstance(rows, int) else rows
        domain = {"kind": "file", "path": str(write_rows(tmp_path / "domain.jsonl", rows))}
        specialist = {"path": str(models / "specialist"), "domain": domain}
        tree = {"specialists": [specialist], "base": str(models / "base"), "target": "unused"}
        return parse(FitConfig, tree | settings)

    return config


@pytest.fixture
def sample(tokenizer, tmp_path, monkeypatch):
    """Return the function that runs shards in which `reply(model, prompt)` writes the answers."""

    def run(rows, reply, shards_of=answers.answer_shards, **options):
        def start(settings):
            def generate(requests, sampling):
                for request in requests:
                    text = reply(settings.model.name, tokenizer.decode(request.token_ids))
                    ids = tokenizer.encode(f"{text}<|im_end|>")[: sampling.max_tokens]
                    yield BatchResponse(key=request.key, token_ids=ids, finish_reason="stop")

            return SimpleNamespace(generate=generate, close=lambda: None)

        use_engines(monkeypatch, start)
        rows.write(tmp_path / "rows.json")
        outputs = []
        for shard in shards_of(tmp_path / "rows.json", EngineConfig(), gpu=False, **options):
            outputs.append(tmp_path / shard.key)
            outputs[-1].mkdir()
            shard.function(outputs[-1], shard.arguments)
        return outputs

    return run


def answer_of(row, tokenizer):
    return tokenizer.decode(row.token_ids[row.prompt_length :])


def sized_rows(config, sample, reply):
    prompts = choose_length_sample(config)
    return choose_sized_rows(config, prompts, sample(prompts, reply, answers.length_shards))


@pytest.mark.parametrize("reasoning", [THOUGHT, PROSE], ids=["thought", "prose"])
def test_a_specialist_that_reasons_is_read_up_to_its_final_answer(
    config_of, sample, tokenizer, reasoning
):
    def reply(model, _):
        return f"{reasoning}B" if model == "specialist" else "Yes."

    assert len(tokenizer.encode(reasoning)) > sizes.ANSWER_TOKENS[False]
    prompts = sized_rows(config_of(tokens=3000), sample, reply)
    domain, _ = answers.with_answers(prompts, sample(prompts, reply, engines=1)).teachers
    for rows in (domain.rows, domain.spare):
        assert {answer_of(row, tokenizer) for row in rows} == {f"{reasoning}B"}


def test_short_answers_on_cpus_are_budgeted_without_pools(config_of, sample):
    config = config_of(tokens=3000, enable_thinking=False)
    rows = sized_rows(config, sample, lambda model, _: "B" if model == "specialist" else PROSE)
    assert rows == choose_rows(config)
    assert not any(teacher.pools for teacher in rows.teachers)


def test_thoughts_that_the_limit_truncates_get_a_warning(config_of, sample, caplog):
    sized_rows(config_of(tokens=500, answer_tokens=64), sample, lambda *_: THOUGHT)
    assert sum("64 tokens" in line and "--answer-tokens" in line for line in caplog.messages) == 2


def test_each_pool_fills_its_budget_whatever_the_length_of_its_answers(
    config_of, sample, tokenizer, tmp_path
):
    config = config_of(20, tokens=6000, answer_tokens=512, contexts=False)
    prompts = choose_rows(config, in_pools=True)
    domain, general = prompts.teachers
    for word in ("brief", "wordy"):
        file = write_rows(
            tmp_path / f"{word}.jsonl", [{"prompt": f"{word} {n}"} for n in range(200)]
        )
        other = config.specialists[0].model_copy(update={"domain": FileSource(path=str(file))})
        settings = config.model_copy(update={"specialists": [other], "general_weight": 0})
        (pool,) = choose_rows(settings, in_pools=True).teachers[0].pools
        general = replace(general, pools=(*general.pools, pool))
    prompts = replace(prompts, teachers=(domain, general))

    def reply(_, prompt):
        return PROSE if "wordy" in prompt else PROSE[:60]

    _, base = answers.with_answers(prompts, sample(prompts, reply, engines=3)).teachers
    longest = len(tokenizer.encode(PROSE)) + 40
    answered = {}
    for word in ("brief", "wordy"):
        spare = [row for row in base.spare if f"\n{word} " in tokenizer.decode(row.token_ids)]
        rows = [row for row in base.rows if f"\n{word} " in tokenizer.decode(row.token_ids)]
        assert 0.9 * 6000 <= num_distinct_tokens(rows) < 6000 + longest
        assert 0.8 * 2400 <= num_distinct_tokens(spare) < 2400 + longest
        assert all(answer_of(row, tokenizer) for row in spare)
        assert not set(spare) & set(rows)
        answered[word] = sum(bool(answer_of(row, tokenizer)) for row in rows)
    assert answered["brief"] > 3 * answered["wordy"]


def test_gpus_read_thousands_of_answers_of_both_kinds_and_still_have_spare_rows(
    config_of, packaged, sample, tokenizer, monkeypatch
):
    """A 32nd of the default size, with a 32nd of the packaged prompts."""
    monkeypatch.setattr(sizes, "GPU_PROMPTS", sizes.GPU_PROMPTS // 32)

    def reply(model, _):
        return f"{THOUGHT}B" if model == "specialist" else "<think>\nHm.\n</think>\n\nYes."

    prompts = sized_rows(config_of(70, gpus=8), sample, reply)
    complete = answers.with_answers(prompts, sample(prompts, reply, engines=2))
    for teacher in complete.teachers:
        assert 32 * len(teacher.rows) > 1800
        assert len(teacher.spare) > 0.3 * len(teacher.rows)
        assert not set(teacher.spare) & set(teacher.rows)
        for row in teacher.rows + teacher.spare:
            last = row.token_ids[row.prompt_length + row.decisions[-1]]
            assert tokenizer.decode([last]).strip()[0] in "BY"
    read = "".join(tokenizer.decode(row.token_ids) for row in complete.teachers[1].rows).lower()
    assert all(one.messages[-1]["content"].lower().strip(".?!")[:20] in read for one in packaged)


@pytest.mark.parametrize(
    ("opening", "pieces", "decisions"),
    [
        ("", ["<think>", "\n", "Hm", " so.\n", "</think>", "\n\n", "B", " it is."], [1, 2, 5, 6]),
        ("<think>\n", ["Hm", " so.\n", "</think>", "\n\n", "B", " it is."], [3, 4]),
        ("", ["<think>", "\n", "Hm", " so" * 20], [1, 2]),
        ("", ["B", " it is."], []),
    ],
)
def test_the_first_words_of_a_thought_and_of_its_answer_get_the_first_tokens_weight(
    models, tokenizer, opening, pieces, decisions
):
    prompt = tokenizer.encode(f"<|im_start|>assistant\n{opening}")
    answer = []
    expected = {len(prompt) - 1}
    for number, piece in enumerate(pieces):
        ids = tokenizer.encode(piece)
        if number in decisions:
            first = len(prompt) - 1 + len(answer)
            expected.update(range(first, first + (1 if piece.strip() else len(ids))))
        answer += ids
    row = with_decisions(tokenizer, TokenRow.of(prompt), answer)
    (chunk,) = make_chunks([row], read_spec(models / "base"), 1024)
    assert set(chunk.indices_N[chunk.weights_N == FIRST_TOKEN_WEIGHT].tolist()) == expected


@pytest.mark.parametrize(("in_pools", "repeats"), [(True, 1), (False, 4)])
@pytest.mark.parametrize("window", [None, 256])
def test_the_chunks_hold_no_more_than_the_budget_despite_a_long_system_prompt(
    config_of, tokenizer, tmp_path, caplog, window, in_pools, repeats
):
    model = tmp_path / "windowed"
    write_model_config(model, model_type="mistral", sliding_window=window, **SHAPE)
    tokenizer.save_pretrained(model)
    system = {"role": "system", "content": " ".join(random.Random(0).choices("abcdef", k=300))}
    rows = [
        {
            "messages": [
                system,
                {"role": "user", "content": f"{n}?"},
                {"role": "assistant", "content": "B"},
            ]
        }
        for n in range(250)
    ]
    config = config_of(rows, tokens=3000, rounds=1, general_weight=0, contexts=False)
    specialist = config.specialists[0].model_copy(update={"path": str(model)})
    config = config.model_copy(update={"specialists": [specialist]})
    chosen = choose_rows(config, in_pools=in_pools).teachers[0].rows
    held = sum(one.token_ids_BT.numel() for one in make_chunks(chosen, read_spec(model), 1024))
    if window or in_pools:
        assert held == pytest.approx(repeats * 3000, rel=0.25)
    else:
        assert num_distinct_tokens(chosen) == pytest.approx(3000, rel=0.02)
    assert any("Shorten the prefix" in line for line in caplog.messages) == bool(window)
