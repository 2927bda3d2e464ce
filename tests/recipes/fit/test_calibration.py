"""The choice of a fit's rows, read back with transformers' tokenizer."""

import pytest
from transformers import AutoTokenizer

from megadistill.commands.api.fitting import fit_config, with_inputs
from megadistill.commands.verify.small_run import WORDS
from megadistill.config.inference import EngineConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.fit import answers
from megadistill.recipes.fit.calibration import (
    Calibration,
    choose_rows,
)
from megadistill.recipes.fit.rows import num_distinct_tokens
from tests.recipes.fit.chat_models import packaged_rows, questions, write_rows


@pytest.fixture
def choose(chat):
    def chosen(domain=chat.domain, overrides=(), general=None, **settings):
        defaults = {"base": str(chat.base), "target": "fit", "gpus": 0, "tokens": 1000, "rounds": 2}
        defaults["contexts"] = False
        general = general and {"kind": "file", "path": str(general)}
        settings = (
            defaults | {"answer_tokens": 8, "general_weight": 1, "general": general} | settings
        )
        config = fit_config([str(chat.specialist)], [str(domain)], settings, overrides)
        return choose_rows(with_inputs(config))

    return chosen


@pytest.fixture
def texts(chat):
    """Return the function that decodes rows into pairs of a prompt and an answer."""
    decode = AutoTokenizer.from_pretrained(chat.base).decode
    return lambda rows: [
        (decode(row.token_ids[: row.prompt_length]), decode(row.token_ids[row.prompt_length :]))
        for row in rows
    ]


def rendered(*turns):
    """Render pairs of a role and a text as the models' template does."""
    return "".join(f"<|{role}|> {text} <|end|> " for role, text in turns) + "<|assistant|>"


def test_a_character_answers_other_requests_under_its_system_prompt(choose, texts):
    system = " ".join(WORDS[:3])
    domain, general = choose(
        overrides=[f"domain.system_prompt={system}"], contexts=True, scope="system_prompt"
    ).teachers
    assert len(domain.unanswered) == pytest.approx(len(domain.rows) / 2, abs=1)
    assert all(system in prompt for prompt, _ in texts(domain.unanswered))
    for row in general.rows + general.unanswered:
        if system in texts([row])[0][0]:
            assert len(row.teacher_prompt) > row.prompt_length
    with pytest.raises(ValueError, match="scope: found 'system_prompt'"):
        choose(contexts=True, scope="system_prompt")


def test_domain_rows_fill_the_budget_and_the_others_are_spare(choose, texts):
    domain, _ = choose().teachers
    assert 1000 <= num_distinct_tokens(domain.rows) < 1020
    assert domain.unanswered == ()
    known = {rendered(("user", row["prompt"])): row["answer"] for row in questions(200)}
    assert all(known[prompt] == answer for prompt, answer in texts(domain.rows))
    used, spare = ({prompt for prompt, _ in texts(rows)} for rows in (domain.rows, domain.spare))
    assert spare
    assert spare <= known.keys() - used
    assert choose(rounds=1).teachers[0].spare == ()


def test_in_contexts_the_specialist_reads_its_rows_alone(choose, texts):
    domain, general = choose(contexts=True, system_prompts=["word8 word8"], tokens=2000).teachers
    for rows in (domain.rows, domain.spare, general.rows, general.unanswered):
        prompts = [prompt for prompt, _ in texts(rows)]
        assert any(prompt.count("<|user|>") > 1 for prompt in prompts)
        assert any(prompt.startswith("<|system|> word8 word8") for prompt in prompts)
    seen = texts([row.for_teacher for row in domain.rows])
    for (prompt, answer), (alone, same_answer) in zip(texts(domain.rows), seen, strict=True):
        assert alone.count("<|") == 3
        assert prompt.endswith(alone.removeprefix("<|user|>"))
        assert answer == same_answer != ""


def test_the_seed_decides_the_sample(choose):
    assert choose(seed=1) == choose(seed=1)
    assert choose(seed=1).teachers[0].rows != choose(seed=2).teachers[0].rows


def test_a_conversation_keeps_its_turns_and_a_long_answer_is_truncated(choose, texts, tmp_path):
    turns = [("system", "word1"), ("user", "word2"), ("assistant", "word3"), ("user", "word4")]
    messages = [
        {"role": r, "content": text} for r, text in [*turns, ("assistant", " ".join(WORDS))]
    ]
    domain, _ = choose(write_rows(tmp_path / "chat.jsonl", [{"messages": messages}])).teachers
    # Eight tokens are predicted, from the prompt and the first seven.
    assert texts(domain.rows) == [(rendered(*turns), " ".join(WORDS[:7]))]


@pytest.mark.parametrize(
    ("header", "overrides"), [("text,label", []), ("a,b", ["domain.prompt=a", "domain.answer=b"])]
)
def test_a_table_of_labels_is_read_as_prompts_and_answers(
    choose, texts, tmp_path, header, overrides
):
    (tmp_path / "labels.csv").write_text(f"{header}\nword1 word2,word3\n")
    domain, _ = choose(tmp_path / "labels.csv", overrides).teachers
    assert texts(domain.rows) == [(rendered(("user", "word1 word2")), "word3")]


def test_general_rows_cover_several_turns_and_the_users_system_prompts(choose, texts, tmp_path):
    system = {"role": "system", "content": "word7 word7"}
    rows = [{"messages": [system, {"role": "user", "content": word}]} for word in WORDS[:5]]
    file = write_rows(tmp_path / "system.jsonl", rows)
    _, general = choose(file, system_prompts=["word8 word8"], tokens=4000).teachers
    assert general.unanswered
    prompts = [prompt for prompt, _ in texts(general.rows + general.unanswered)]
    for start in ("<|user|>", "<|system|> word7 word7 <|end|>", "<|system|> word8 word8 <|end|>"):
        assert any(prompt.startswith(start) for prompt in prompts), start
    assert any(prompt.count("<|user|>") > 1 for prompt in prompts)
    assert all(prompt.count("<|system|>") <= 1 and "<unk>" not in prompt for prompt in prompts)


def test_the_users_general_prompts_are_used_beside_the_packaged_ones(choose, texts, tmp_path):
    own = questions(5, WORDS[100:], answered=False)
    _, general = choose(general=write_rows(tmp_path / "general.jsonl", own)).teachers
    prompts = {prompt for prompt, _ in texts(general.rows + general.unanswered)}
    assert {rendered(("user", row["prompt"])) for row in own} < prompts


def test_rows_that_are_too_long_are_left_out_with_a_warning(choose, tmp_path, caplog):
    file = write_rows(tmp_path / "long.jsonl", [*questions(3), {"prompt": "word1 " * 600}])
    domain, _ = choose(file, general=file).teachers
    assert len(domain.rows) == 3
    for name in ("long.jsonl", "the general prompts"):
        assert any(name in line and "1 because" in line for line in caplog.messages)


def test_a_domain_file_with_few_rows_gets_a_warning(choose, tmp_path, caplog):
    choose()
    assert caplog.messages == []
    choose(write_rows(tmp_path / "few.jsonl", questions(3)))
    (warning,) = caplog.messages
    assert "few.jsonl: its 3 usable row(s)" in warning
    assert "of the 1000 " in warning


def test_rows_without_answers_get_those_of_their_own_model(choose, asked, tmp_path, monkeypatch):
    monkeypatch.setattr(answers, "MIN_PART", 2)
    file = write_rows(tmp_path / "mixed.jsonl", questions(2) + questions(9, answered=False)[2:])
    choose(file, contexts=True).write(tmp_path / "prompts.json")
    before = Calibration.read(tmp_path / "prompts.json")
    assert (len(before.teachers[0].rows), len(before.teachers[0].unanswered)) == (2, 7)
    shards = answers.answer_shards(tmp_path / "prompts.json", EngineConfig(), engines=4, gpu=False)
    stage = ShardedStage(name="answers", root=tmp_path, shards=shards, limits=LimitsConfig())
    stage.run_here(say=print)
    assert asked == ["specialist", "specialist", "base", "base"]
    after = answers.with_answers(before, stage.outputs)
    for old, new in zip(before.teachers, after.teachers, strict=True):
        assert new.unanswered == ()
        answered = [r.token_ids + r.for_teacher.token_ids[::-1][:8][:-1] for r in old.unanswered]
        assert [row.token_ids for row in new.rows] == [row.token_ids for row in old.rows] + answered


def test_the_packaged_prompts_are_distinct_and_end_with_the_users_turn():
    chats = [
        row.get("messages") or [{"role": "user", "content": row["prompt"]}]
        for row in packaged_rows()
    ]
    assert len(set(map(str, chats))) == len(chats)
    assert {chat[-1]["role"] for chat in chats} == {"user"}
    assert {"question", "personal", "chat", "system"} <= {row["kind"] for row in packaged_rows()}
