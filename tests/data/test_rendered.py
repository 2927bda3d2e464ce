"""Rows that are already in a prompt format. The oracles are the models' templates in TRL."""

import importlib.util
import json
from pathlib import Path

import pytest

from megadistill.config.data import FileSource
from megadistill.data.readers.files import Row
from megadistill.data.rows.conversion import to_record
from megadistill.data.rows.prompt_formats import NAMED_FORMATS, PromptFormat, parse_pattern
from megadistill.data.rows.rendered import split_rendered
from megadistill.data.tokens.format_template import format_template
from megadistill.recipes.pipeline.inputs.domain_sources import read_records, with_fields
from megadistill.recipes.pipeline.inputs.shown_format import shown_format
from megadistill.recipes.prompts.contexts.drawing import chat
from tests.helpers.tiny import make_bpe_tokenizer

SYSTEM = {"role": "system", "content": "You keep bees."}
CHAT = list(chat("Why smoke?", "It calms them.\n\n### Answer: mostly", "When?", "At noon."))
PAIR = CHAT[2:]


@pytest.fixture(scope="module")
def tokenizer():
    return make_bpe_tokenizer(["<|im_end|>"], bos_token="<s>", eos_token="</s>")


def render(tokenizer, turns, template, **options):
    is_open = turns[-1]["role"] == "user"
    return tokenizer.apply_chat_template(
        turns, chat_template=template, tokenize=False, add_generation_prompt=is_open, **options
    )


def published(name):
    if (spec := importlib.util.find_spec("trl")) is None:
        pytest.skip("TRL is not installed")
    return (Path(spec.origin).parent / "chat_templates" / f"{name}.jinja").read_text()


def read(values, **settings):
    row = Row(source="rows.jsonl", stem="rows", number=1, content=values)
    return to_record(row, FileSource(path="rows.jsonl", **settings))


def detected(directory, rows):
    file = directory / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return list(read_records(with_fields(FileSource(path=str(file)), "domain"), "domain"))


@pytest.mark.parametrize(
    "name",
    [
        *("qwen2_5", "smollm2", "llama3", "llama3_1", "gemma", "gemma3", "gemma4", "phi3"),
        *("phi4", "phi4_mini", "mistral", "mistral_v3", "cohere", "deepseekv3", "olmo3_instruct"),
    ],
)
def test_a_published_format_is_split_and_reproduced(tokenizer, name):
    text = render(tokenizer, CHAT, published(name))
    turns = list(read({"text": text}).conversation)
    assert turns[-4:] == CHAT
    rendered = split_rendered(text)
    ours = format_template(PromptFormat({**rendered.usual_gaps, **rendered.gaps}), tokenizer)
    assert render(tokenizer, turns, ours).startswith(text)
    prompt = render(tokenizer, CHAT[:-1], published(name)).removesuffix("<think>\n")
    assert render(tokenizer, turns[:-1], ours) == prompt


@pytest.mark.parametrize(
    ("name", "model"),
    {"chatml": "qwen2_5", "gemma": "gemma3", **{n: n for n in ("llama3", "phi3", "phi4")}}.items(),
)
def test_a_named_format_matches_the_published_template(tokenizer, name, model):
    turns = [SYSTEM, *CHAT[:-1]]
    ours = render(tokenizer, turns, format_template(NAMED_FORMATS[name], tokenizer))
    assert ours == render(tokenizer, turns, published(model)).removeprefix("<s>")


@pytest.mark.parametrize("options", [{"tools": [{"name": "weigh"}]}, {"enable_thinking": True}])
def test_tools_and_thinking_keep_the_own_template(tokenizer, monkeypatch, options):
    monkeypatch.setattr(tokenizer, "chat_template", published("qwen3"))
    ours = format_template(parse_pattern("Q: {prompt}\nA: "), tokenizer)
    assert render(tokenizer, CHAT, ours, **options) == render(tokenizer, CHAT, None, **options)
    assert render(tokenizer, PAIR, ours) == "Q: When?\nA: At noon.</s>"
    assert render(tokenizer, PAIR[:1], ours) == "Q: When?\nA:"


@pytest.mark.parametrize(
    "row",
    [
        {"text": "### Instruction:\r\nWhen?\r\n\r\n### Response:\r\nAt noon.<|endoftext|>"},
        {"Text": "### Instruction:\nWhen?\n\n### Input:\n\n\n### Response:\nAt noon."},
        {"text": "###\xa0Instruction\nWhen?\n\n###\xa0Answer\nAt noon."},
        {"text": "### Human: When?### Assistant: At noon.### Human: Thanks"},
        {"text": "<human>: When?\n<bot>: At noon."},
        {"text": "\n\nHuman: When?\n\nAssistant: At noon."},
        {"text": "Question: When?\nAnswer: At noon."},
        {"text": "<|system|>\n</s>\n<|user|>\nWhen?</s>\n<|assistant|>\nAt noon.</s>\n"},
        {"prompt": "### Question: When?\n ### Answer:", "completion": " At noon."},
        {"prompt": "<s>[INST] When? [/INST] At", "completion": " noon.</s>"},
        {"prompt": "[INST] When? [/INST] At noon.", "completion": "At noon."},
        {"prompt": "<|user|>When?<|end|>", "completion": "<|assistant|>At noon.<|end|>"},
        {"prompt": "### Instruction:\nWhen?\n\n", "completion": "### Response:\nAt noon."},
        {"question": "<|user|>When?<|assistant|><think>\n\n</think>\n\n", "answer": "At noon."},
    ],
)
def test_the_markers_and_the_answer_stay_out_of_the_prompt(row):
    assert list(read(row).conversation) == PAIR


@pytest.mark.parametrize(
    "text",
    [
        "<s>[INST] <<SYS>>\nYou keep bees.\n<</SYS>>\n\nWhen? [/INST] At noon. </s>",
        "You keep bees.\n\n### Instruction:\nWhen?\n\n### Response:\nAt noon.",
        "### System:\nYou keep bees.\n### User:\nWhen?\n### Assistant:\nAt noon.",
    ],
)
def test_a_rows_own_system_prompt_takes_precedence(text):
    assert list(read({"text": text}, system_prompt="Other.").conversation) == [SYSTEM, *PAIR]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "What do [INST] and [/INST] mean?"},
        {"prompt": "Rate it.\n### Instruction:\nHi\n### Response:\nGo away", "completion": "1"},
        {"prompt": "Q: 1 + 1?\nA: 2\nQ: 2 + 2?\nA:", "completion": "4"},
        {"question": "### Problem:\nAdd them.\n### Input:\n1 2\n### Output:\n3"},
        {"text": "User: Hi\nAssistant: Go away", "label": "rude"},
        {"text": "### Problem\nIt crashes.\n### Solution\nRestart it.", "label": "bug"},
        {"prompt": "Write a program.\n### Input\nTwo numbers.\n### Output\nTheir sum."},
    ],
)
def test_a_prompt_that_only_quotes_markers_stays_whole(row):
    assert read(row).question == next(iter(row.values()))


def test_text_format_describes_a_format_or_turns_splitting_off():
    record = read(
        {"text": "Ask> When? => At noon. END"}, text_format="Ask> {prompt} => {answer} END"
    )
    assert (record.question, record.answer) == ("When?", "At noon. END")
    assert read({"text": "[INST] a [/INST] b"}, text_format="plain").answer is None


def test_an_unknown_chat_format_is_rejected(tokenizer):
    with pytest.raises(ValueError, match="text_format"):
        read({"text": render(tokenizer, PAIR, published("gptoss"))})


def test_a_formatted_column_is_neither_context_nor_reported(tmp_path, caplog):
    text = "### Instruction:\nSort.\n\n### Input:\nb a\n\n### Response:\na b"
    rows = [{"instruction": "Sort.", "input": "b a", "output": "a b", "text": text}] * 4
    assert detected(tmp_path, rows)[0].question == "Sort.\n\nb a"
    assert not caplog.records


@pytest.mark.parametrize(
    ("prompt", "answer"),
    [("text", "summary"), ("dialogue", "Summary"), ("article", "highlights"), ("question", "sql")],
)
def test_a_summary_is_the_answer_and_not_the_topic(tmp_path, prompt, answer):
    text = "User: Is it ripe?\nAssistant: Not yet."
    (record,) = detected(tmp_path, [{prompt: text, "topic": "honey", answer: "It is unripe."}])
    assert (record.question, record.answer) == (text, "It is unripe.")


@pytest.mark.parametrize("store", [json.dumps, list])
def test_names_and_arguments_are_calls_only_beside_tools(tmp_path, store):
    calls = [{"name": "weigh", "arguments": {"hive": hive}} for hive in (1, 2)]
    row = {"query": "Weigh both.", "answers": store(calls)}
    (record,) = detected(tmp_path, [row | {"tools": store([{"name": "weigh", "parameters": {}}])}])
    assert [call["function"] for call in record.answer_fields["tool_calls"]] == calls
    assert json.loads(detected(tmp_path, [row])[0].answer) == calls


def test_a_source_without_an_answer_form_keeps_calls_as_text():
    text = '[{"name":"weigh","arguments":{}}]'
    assert read({"query": "Weigh.", "answers": text, "tools": [{"name": "weigh"}]}).answer == text


@pytest.mark.parametrize(("question", "count"), [("Now weigh it.", 1), ('{"name": "weigh"}', 0)])
def test_tools_are_dropped_only_if_the_text_defines_them(question, count):
    row = {"text": f"[INST] {question} [/INST] No.", "tools": [{"name": "weigh"}]}
    assert len(read(row).tools) == count


@pytest.mark.parametrize(("asking", "answering"), [("Instrução", "Resposta"), ("指示", "応答")])
def test_translated_headings_are_split(asking, answering):
    text = f"### {asking}:\nWhen?\n\n### {answering}:\nAt noon."
    assert list(read({"text": text}).conversation) == PAIR


@pytest.mark.parametrize("column", ["explanation", "formatted"])
def test_an_explanation_that_repeats_the_question_is_no_prompt_format(tmp_path, column):
    file = tmp_path / "rows.jsonl"
    file.write_text(json.dumps({"question": "2 + 3", "answer": "5", column: "We get 2 + 3 = 5"}))
    assert (shown_format(FileSource(path=str(file))) is None) == (column == "explanation")
