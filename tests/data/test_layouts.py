"""Rows in the layouts that other tools document give the same conversation records."""

import csv
import datetime
import json
import logging
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from megadistill.config.data import DatasetSource, FileSource, PoolConfig, RowsSource
from megadistill.config.rows import RowConfig
from megadistill.data.readers.class_labels import with_class_names
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.records import MEDICAL_OPEN, trainable_turns
from megadistill.data.rows.conversion import extra_columns, to_record
from megadistill.data.sources import read_pool


def turn(role, content, **others):
    return {"role": role, "content": content, **others}


def said(role, value, **others):
    return {"from": role, "value": value, **others}


def record_of(values, fields=None, **options):
    row = Row(source="rows.jsonl", stem="rows", number=1, content=values)
    return to_record(row, fields or RowsSource(), **options)


def write(file, *rows):
    file.parent.mkdir(exist_ok=True)
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def read(*paths, template="plain", **settings):
    sources = [FileSource(path=str(path), **settings) for path in paths]
    return list(read_pool(PoolConfig(sources=sources, template=template)))


DETECTING = pytest.mark.parametrize(
    "fields", [RowsSource(), RowConfig(format="auto"), RowConfig()], ids=["pool", "auto", "prepare"]
)
SYSTEM = turn("system", "Be brief.")
HI = turn("user", "Hi.")
HELLO = turn("assistant", "Hello.")
ASK = turn("user", "Tide?")
HIGH = turn("assistant", "High.")
LOW = turn("assistant", "Low.")
HISTORY = [["Hi.", "Hello."]]

ONE_ROUND = {
    "OpenAI legacy": {"prompt": "Tide?", "completion": "High."},
    "OpenAI preference": {
        "input": {"messages": [ASK], "tools": [], "parallel_tool_calls": True},
        "preferred_output": [HIGH],
        "non_preferred_output": [LOW],
    },
    "OpenAI refusal": {"messages": [ASK, turn("assistant", None, refusal="High.")]},
    "TRL conversational": {"prompt": [ASK], "completion": [HIGH]},
    "TRL prefill": {
        "prompt": [ASK, turn("assistant", "Hi")],
        "completion": [turn("assistant", "gh.")],
    },
    "TRL preference": {"prompt": "Tide?", "chosen": "High.", "rejected": "Low."},
    "TRL chat preference": {"prompt": [ASK], "chosen": [HIGH], "rejected": [LOW]},
    "TRL implicit prompt": {"chosen": [ASK, HIGH], "rejected": [ASK, LOW]},
    "TRL unpaired": {"prompt": [ASK], "completion": [HIGH], "label": True},
    "TRL stepwise": {"prompt": "Tide?", "completions": ["High."], "labels": [True]},
    "UltraFeedback": {"prompt": "Tide?", "chosen": [ASK, HIGH], "rejected": [ASK, LOW]},
    "HH-RLHF": {
        "chosen": "\n\nHuman: Tide?\n\nAssistant: High.",
        "rejected": "\n\nHuman: Tide?\n\nAssistant: Low.",
    },
    "Alpaca preference": {"instruction": "Tide?", "chosen": "High.", "rejected": "Low."},
    "Alpaca KTO": {"instruction": "Tide?", "input": "", "output": "High.", "kto_tag": True},
    "ShareGPT preference": {
        "conversations": [said("human", "Tide?")],
        "chosen": said("gpt", "High."),
        "rejected": said("gpt", "Low."),
    },
    "ShareGPT spellings": {"conversations": [said("User", "Tide?"), said("chatgpt", "High.")]},
    "ms-swift aliases": {"problem": "Tide?", "solution": "High."},
    "ms-swift text": {"query": "Tide?", "text": "High."},
    "ms-swift rejected_response": {"messages": [ASK, HIGH], "rejected_response": "Low."},
    "ms-swift rejected_messages": {"messages": [ASK, HIGH], "rejected_messages": [ASK, LOW]},
    "verl": {"prompt": [ASK], "reward_model": {"style": "rule", "ground_truth": "High."}},
    "verl SFT": {"extra_info": {"question": "Tide?", "answer": "High."}},
    "headers": {"Question": "Tide?", " ANSWER": "High."},
}
TWO_ROUNDS = {
    "Alpaca": {
        "instruction": "Tide?",
        "output": "High.",
        "system": "Be brief.",
        "history": HISTORY,
    },
    "ShareGPT": {
        "conversations": [said(*pair) for pair in (("human", "Hi."), ("gpt", "Hello."))]
        + [said("human", "Tide?", weight=0.0), said("gpt", "High.", weight=None)],
        "system": "Be brief.",
    },
    "own system turn": {"messages": [SYSTEM, HI, HELLO, ASK, HIGH], "system": "Ramble."},
    "ms-swift": {
        "query": "Tide?",
        "response": "High.",
        "system_prompt": "Be brief.",
        "history": json.dumps(HISTORY),
    },
    "ms-swift pairs": {
        "system": "Be brief.",
        "conversation": [
            {"human": "Hi.", "assistant": "Hello."},
            {"human": "Tide?", "assistant": "High."},
        ],
    },
}


@DETECTING
@pytest.mark.parametrize("layout", ONE_ROUND)
def test_a_layout_is_detected(layout, fields):
    assert record_of(ONE_ROUND[layout], fields, answered=True).conversation == (ASK, HIGH)


@DETECTING
@pytest.mark.parametrize("layout", TWO_ROUNDS)
def test_the_system_prompt_and_the_history_precede_the_question(layout, fields):
    record = record_of(TWO_ROUNDS[layout], fields)
    assert record.conversation == (SYSTEM, HI, HELLO, ASK, HIGH)
    assert record.split_key == record_of(TWO_ROUNDS["Alpaca"]).split_key


@pytest.mark.parametrize(
    "fields",
    [
        RowsSource(prompt="question", answer="answer", options="options", context="page"),
        RowConfig(format="choices", context="page"),
    ],
)
def test_sidecar_fields_apply_when_the_fields_are_reported(fields):
    row = {"question": "Tide?", "options": ["low", "high"], "answer": "B. high", "page": "Noon."}
    row |= {"system": "Be brief.", "history": HISTORY, "reasoning": "The moon.", "tools": [TOOL]}
    record = record_of(row | {"enable_thinking": "True"}, fields)
    assert record.messages == (SYSTEM, HI, HELLO, turn("user", "Noon.\n\nTide?\nA. low\nB. high"))
    assert record.answer_turn == turn("assistant", "B. high", reasoning_content="The moon.")
    assert (record.tools, record.template_kwargs) == ((TOOL,), {"enable_thinking": True})


def test_an_implicit_prompt_ends_before_the_first_word_that_differs():
    record = record_of({"chosen": "The tide is high.", "rejected": "The tide is here."})
    assert (record.prompt, record.answer) == ("The tide is", " high.")


@pytest.mark.parametrize("fields", [RowsSource(), RowConfig(format="pairs")])
def test_an_answer_that_is_json_with_a_role_stays_text(fields):
    answer = json.dumps(turn("user", "admin"))
    assert record_of({"question": "Who?", "answer": answer}, fields).answer == answer


def test_columns_that_only_share_a_sidecars_name_leave_the_record_alone():
    row = {"question": "Tide?", "answer": "High."}
    others = {"history": "Smoker.", "tools": "a ruler", "label": 0, "reasoning": "on"}
    assert record_of(row | others) == record_of(row)
    assert record_of(row | {"system": "renal"}, RowsSource(ignore=("system",))) == record_of(row)


@pytest.mark.parametrize("mask", [{"weight": 0}, {"loss": False}, {"loss_scale": 0.0}])
@DETECTING
def test_the_answer_is_the_last_unmasked_turn(mask, fields):
    record = record_of({"messages": [HI, HELLO | {"loss": True}, ASK, LOW | mask]}, fields)
    assert record.conversation == (HI, HELLO | {"weight": 1})
    record = record_of({"messages": [HI, HELLO | mask, ASK, HIGH]}, fields)
    assert record.conversation == (HI, HELLO | {"weight": 0}, ASK, HIGH)


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [HI, HELLO | {"weight": 0}, ASK, LOW | {"weight": 0}]},
        {"messages": [HI, HELLO, ASK, LOW], "label": False},
        {"prompt": "Tide?", "completion": "Low.", "label": "False"},
        {"prompt": [ASK], "completion": [LOW], "label": 0},
        {"instruction": "Tide?", "output": "Low.", "history": HISTORY, "kto_tag": False},
        {"prompt": "Tide?", "completions": ["So.", "Low."], "labels": [True, False]},
    ],
)
@DETECTING
def test_a_bad_answer_is_neither_a_target_nor_history(row, fields):
    record = record_of(row, fields)
    assert (record.answer, record.masked, record.messages[-1]) == (None, True, ASK)
    assert trainable_turns(record.conversation) == []
    with pytest.raises(BadRowError) as error:
        record_of(row, fields, answered=True)
    assert error.value.reason == "masked"


def test_a_rejected_answer_is_masked_even_if_the_settings_name_it():
    row = {"prompt": "Tide?", "chosen": "High.", "rejected": "Low."}
    assert record_of(row, RowsSource(answer="rejected")).masked


def test_only_the_completion_of_a_prompt_completion_row_is_trainable():
    record = record_of({"prompt": [HI, HELLO, ASK], "completion": [HIGH], "system": "Be brief."})
    assert trainable_turns(record.conversation) == [4]


def function(name, *parameters):
    properties = {parameter: {"type": "string"} for parameter in parameters}
    return {"name": name, "parameters": {"type": "object", "properties": properties}}


def call(name, arguments):
    return {"type": "function", "function": {"name": name, "arguments": arguments}}


GAUGE = function("gauge", "port")
TOOL = {"type": "function", "function": GAUGE}
BARE_CALLS = [{"name": "gauge", "arguments": {"port": port}} for port in ("Hull", "Cork")]
CALLS = [call(**bare) for bare in BARE_CALLS]
CALLING = turn("assistant", "", tool_calls=CALLS)
RESULT = turn("tool", '{"m": 4}')
TEXT_CALLS = [call("gauge", json.dumps(bare["arguments"])) for bare in BARE_CALLS]
TOOL_USE = {
    "OpenAI": {
        "messages": [ASK, turn("assistant", None, tool_calls=TEXT_CALLS), RESULT, HIGH],
        "tools": [TOOL],
    },
    "TRL": {
        "prompt": [ASK],
        "completion": [{"role": "assistant", "tool_calls": CALLS}, turn("tool", {"m": 4}), HIGH],
        "tools": json.dumps([TOOL]),
    },
    "datasets Json": {
        "messages": [ASK, CALLING | {"tool_calls": list(map(json.dumps, CALLS))}, RESULT, HIGH],
        "tools": [json.dumps(TOOL)],
    },
    "LLaMA-Factory": {
        "conversations": [
            said("human", "Tide?"),
            said("function_call", json.dumps(BARE_CALLS)),
            said("observation", '{"m": 4}'),
            said("gpt", "High."),
        ],
        "tools": json.dumps([GAUGE]),
    },
    "ms-swift": {
        "messages": [
            ASK,
            *(turn("tool_call", json.dumps(bare)) for bare in BARE_CALLS),
            turn("tool_response", '{"m": 4}'),
            HIGH,
        ],
        "tools": json.dumps([TOOL]),
    },
    "content blocks": {
        "messages": [
            ASK,
            turn(
                "assistant",
                [
                    {"type": "tool_use", "name": "gauge", "input": c["arguments"]}
                    for c in BARE_CALLS
                ],
            ),
            turn("user", [{"type": "tool_result", "content": '{"m": 4}'}]),
            HIGH,
        ],
        "tools": [{"name": "gauge", "input_schema": GAUGE["parameters"]}],
    },
}


@DETECTING
@pytest.mark.parametrize("layout", TOOL_USE)
def test_tool_use_is_the_same_in_every_layout(layout, fields):
    record = record_of(TOOL_USE[layout], fields)
    assert (record.conversation, record.tools) == ((ASK, CALLING, RESULT, HIGH), (TOOL,))


def test_openais_legacy_functions_are_tools():
    calling = {"role": "assistant", "function_call": TEXT_CALLS[0]["function"]}
    turns = [ASK, calling, turn("function", "4", name="gauge"), HIGH]
    record = record_of({"messages": turns, "functions": [GAUGE]})
    assert record.tools == (TOOL,)
    assert record.messages[1:] == (
        CALLING | {"tool_calls": CALLS[:1]},
        turn("tool", "4", name="gauge"),
    )


def test_the_text_and_the_thought_before_a_call_stay_in_its_turn():
    text = json.dumps(BARE_CALLS[0])
    turns = [ASK, turn("assistant", "Checking."), turn("tool_call", text)]
    expected = turn("assistant", "Checking.", tool_calls=CALLS[:1])
    assert record_of({"messages": turns}).answer_turn == expected
    turns = [
        ASK,
        turn("function_call", f"<think>\nHm.\n</think>Checking.<tool_call>{text}</tool_call>"),
    ]
    assert record_of({"messages": turns}).answer_turn == expected | {"reasoning_content": "Hm."}


@pytest.mark.parametrize(
    ("row", "reason", "pattern"),
    [
        ({"messages": [ASK, HIGH | {"weight": -1}]}, "bad_weight", "weight: -1"),
        ({"messages": [ASK, HIGH | {"loss": "maybe"}]}, "bad_weight", "loss: maybe"),
        ({"messages": [ASK, CALLING | {"tool_calls": [call("f", "{a")]}]}, "bad_tool_call", "{a"),
        ({"messages": [ASK], "tools": '[{"name": '}, "bad_tools", "'tools'"),
        ({"query": "Tide?", "response": "x", "history": [["a"]]}, "bad_messages", "'history'"),
        ({"instruction": "Tide?", "output": "x", "kto_tag": "maybe"}, "bad_label", "'maybe'"),
        ({"messages": [ASK], "chat_template_kwargs": 3}, "bad_template_kwargs", "'3'"),
        ({"messages": [turn("user", "<image>Tide?")], "images": ["a.png"]}, "not_text", "'images'"),
        ({"messages": [turn("user", [{"type": "input_audio"}])]}, "not_text", "input_audio"),
        ({"chosen": "High.", "rejected": "Low."}, "empty_question", "'chosen'"),
    ],
)
def test_a_malformed_field_is_reported(row, reason, pattern):
    with pytest.raises(BadRowError, match=f"row 1 .*{pattern}") as error:
        record_of(row)
    assert error.value.reason == reason


RICH_ROWS = [
    {"messages": [ASK, CALLING, RESULT, HIGH | {"thinking": "Hm.", "weight": 2}], "tools": [TOOL]},
    {
        "messages": [SYSTEM, HI, CALLING | {"tool_calls": [call("clock", {"zone": "UTC"})]}],
        "tools": [{"type": "function", "function": function("clock", "zone")}],
        "chat_template_kwargs": {"enable_thinking": False},
    },
    {"messages": [HI, HELLO, ASK, LOW], "label": False, "chat_template_kwargs": {"effort": "low"}},
    {"messages": [ASK]},
]


def test_the_nulls_with_which_parquet_pads_objects_are_dropped(tmp_path):
    pq.write_table(pa.Table.from_struct_array(pa.array(RICH_ROWS)), tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet") == read(write(tmp_path / "a.jsonl", *RICH_ROWS))


def test_a_null_that_a_json_file_spells_out_is_kept():
    calling = CALLING | {"tool_calls": [call("gauge", {"port": None})]}
    assert record_of({"messages": [ASK, calling]}).answer_turn == calling


@pytest.mark.parametrize("settings", [{}, {"prompt": "messages", "answer": "answer"}])
def test_a_record_survives_being_written_as_a_row(tmp_path, settings):
    records = read(write(tmp_path / "a.jsonl", *RICH_ROWS))
    rows = [
        {"id": r.id, "messages": r.messages, "answer": r.answer, **extra_columns(r)}
        for r in records
    ]
    assert read(write(tmp_path / "b.jsonl", *rows), **settings) == records
    with (tmp_path / "b.csv").open("w", newline="") as stream:
        writer = csv.DictWriter(stream, sorted({name for row in rows for name in row}))
        writer.writeheader()
        for row in rows:
            objects = {k: json.dumps(v) for k, v in row.items() if k not in ("id", "answer")}
            writer.writerow(row | objects)
    assert read(tmp_path / "b.csv", **settings) == records
    assert extra_columns(record_of(ONE_ROUND["OpenAI legacy"])) == {}


def test_a_transcript_beside_its_messages_is_read_as_the_messages():
    chat = record_of(TWO_ROUNDS["Alpaca"])
    row = {"question": chat.question, "messages": list(chat.messages), "answer": chat.answer}
    assert record_of(row, RowsSource(prompt="question", answer="answer")) == chat


def test_a_dataset_info_file_renames_columns_and_roles(tmp_path):
    tags = {"role_tag": "who", "content_tag": "says", "user_tag": "me", "assistant_tag": "it"}
    info = {
        "a": {"file_name": "a.jsonl", "columns": {"prompt": "q", "response": "r", "system": "s"}},
        "b": {"file_name": "b.jsonl", "columns": {"messages": "talk", "system": "s"}, "tags": tags},
    }
    (tmp_path / "dataset_info.json").write_text(json.dumps(info))
    write(tmp_path / "a.jsonl", {"q": "Tide?", "r": "High.", "s": "Be brief."})
    talk = [{"who": "me", "says": "Tide?"}, {"who": "it", "says": "High."}]
    write(tmp_path / "b.jsonl", {"talk": talk, "s": "Be brief."})
    assert [record.conversation for record in read(tmp_path)] == [(SYSTEM, ASK, HIGH)] * 2


def test_equal_ids_and_equal_file_names_are_made_unique(tmp_path):
    rows = [{"id": 1, "prompt": "Tide?"}, {"id": "1~2", "prompt": "Wind?"}, {"prompt": "Rain?"}]
    paths = [write(tmp_path / folder / "train.jsonl", *rows) for folder in "ab"]
    ids = [record.id for record in read(*paths)]
    assert ids == ["1", "1~2", "train-3", "1~2~2", "1~2~3", "train-3~2"]


def test_the_medical_template_keeps_a_rows_system_prompt_and_split_key(tmp_path):
    path = write(tmp_path / "a.jsonl", {"question": "Tide?", "system": "Be brief."})
    (plain,) = read(path)
    wrapped = (SYSTEM, turn("user", f"Tide?\n{MEDICAL_OPEN}"))
    assert read(path, template="medical") == [replace(plain, prompt=wrapped)]


def warnings_of(caplog, path, **settings):
    with caplog.at_level(logging.WARNING):
        read(path, **settings)
    return caplog.messages


def test_one_warning_names_the_meaningful_fields_that_a_source_does_not_use(tmp_path, caplog):
    metadata = {"id": "x", "source": "a long survey of the harbors in the north", "votes": 3}
    metadata |= {"license": "MIT", "category": "sea", "prompt_id": "p", "context": None}
    rows = [
        {"messages": [ASK, HIGH | {"critique": "Too short to be of any use to a sailor."}]},
        {"messages": [ASK, HIGH], "choices": ["a", "b"], "videos": ["a.mp4"], "answer": "4 m"},
        {"messages": [ASK, HIGH], "rejected_response": "Low.", "extra_info": {"hint": "Moon."}},
        {"messages": [ASK, HIGH], "almanac": "High water is at noon, and low water at six."},
    ]
    path = write(tmp_path / "a.jsonl", *(metadata | row for row in rows * 2))
    (warning,) = warnings_of(caplog, path)
    assert "sources[0]" in warning
    named = ["critique", "choices", "videos", "rejected_response", "extra_info.hint", "almanac"]
    assert [name for name in [*named, "answer"] if repr(name) not in warning] == []
    assert [name for name in metadata if repr(name) in warning] == []


def test_used_ignored_and_repeated_fields_give_no_warning(tmp_path, caplog):
    rows = [*TOOL_USE.values(), TWO_ROUNDS["Alpaca"], TWO_ROUNDS["ShareGPT"], ONE_ROUND["verl"]]
    rows.append({"messages": [ASK, HIGH], "question": "Tide?", "passage": "Noon."})
    assert warnings_of(caplog, write(tmp_path / "a.jsonl", *rows), ignore=["passage"]) == []


@pytest.mark.parametrize("form", ["saved", "parquet", "dataset"])
def test_class_labels_are_read_by_their_names(form, tmp_path):
    import datasets

    columns = {
        "prompt": ["1?", "2?"],
        "completion": ["yes", "no"],
        "label": ["desirable", "undesirable"],
    }
    data = datasets.Dataset.from_dict(columns)
    data = data.class_encode_column("label").class_encode_column("completion")
    assert data[0] == {"prompt": "1?", "completion": 1, "label": 0}
    data.save_to_disk(tmp_path / "saved")
    data.to_parquet(tmp_path / "rows.parquet")
    source = {
        "saved": FileSource(path=str(tmp_path / "saved")),
        "parquet": FileSource(path=str(tmp_path / "rows.parquet")),
        "dataset": DatasetSource(path=str(tmp_path / "saved")),
    }[form]
    records = read_pool(PoolConfig(sources=[source]))
    assert [(record.answer, record.masked) for record in records] == [("yes", False), (None, True)]


def test_a_class_label_is_still_the_position_of_an_option():
    options = {"opa": "w", "opb": "x", "opc": "y", "opd": "z"}
    row = with_class_names({"question": "?", "cop": 1, **options}, {"cop": list("abcd")})
    assert record_of(row, RowConfig(format="medmcqa")).answer == "B. x"
    row = with_class_names(
        {"question": "?", "options": ["w", "x"], "answer": 1}, {"answer": ["n", "p"]}
    )
    assert record_of(row, RowConfig(format="choices", numbered=True)).answer == "B. x"


def test_an_answer_that_became_a_timestamp_is_a_date_again():
    row = {"question": "When?", "answer": datetime.datetime(2024, 3, 1)}
    assert record_of(row).answer == "2024-03-01"


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Tide?", "completion": "Low.", "label": "FALSCH"},
        {"query": "Tide?", "response": "Low.", "label": 0},
    ],
)
def test_a_bad_label_is_understood_as_spreadsheets_write_it(row):
    assert record_of(row).masked


@pytest.mark.parametrize(
    ("fields", "word"),
    [
        ({"Complex_CoT": "Hm."}, "'Complex_CoT'"),
        ({"reasoning_trace": "Hm."}, "'reasoning_trace'"),
        ({"answer 2": "No."}, "'answer 2'"),
        ({"is_correct": False}, "'is_correct'"),
        ({"label": "meh"}, "label it false"),
        ({"is_correct": True, "question_id": "7", "prompt_tokens": 9}, None),
    ],
)
def test_short_fields_that_affect_the_answer_are_reported(fields, word, tmp_path, caplog):
    read(write(tmp_path / "rows.jsonl", {"prompt": "Tide?", "completion": "Low."} | fields))
    assert word in caplog.text if word else not caplog.text


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_tool_results_are_put_in_the_order_of_their_calls(order, tmp_path):
    calls = [{"id": name, "function": {"name": name, "arguments": {}}} for name in "ab"]
    results = [turn("tool", "1", tool_call_id=name) for name in order]
    chat = [ASK, turn("assistant", "", tool_calls=calls), *results, HIGH]
    (record,) = read(write(tmp_path / "rows.jsonl", {"messages": chat}))
    assert [result["tool_call_id"] for result in record.messages[2:]] == ["a", "b"]
