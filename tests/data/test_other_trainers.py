"""The rows of verl, slime, Tinker, NeMo-RL and NeMo Gym mean here what they mean there."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from megadistill.config.data import FileSource, PoolConfig, RowsSource
from megadistill.config.prepare import RowFilterConfig
from megadistill.config.rows import RowConfig
from megadistill.data.readers.files import BadRowError, Row
from megadistill.data.records import trainable_turns
from megadistill.data.source_settings import choose_source
from megadistill.data.sources import read_pool
from megadistill.data.split import SPLIT_KEY
from megadistill.prepare.filters import exclusion_of
from megadistill.recipes.pipeline.inputs.domain_sources import with_fields
from tests.data.test_layouts import ASK, HELLO, HI, HIGH, LOW, read, record_of, turn, write

MASKED = {"weight": 0}
TRAINED = {"weight": 1}
HEADER = "<|im_start|>user\nTide?<|im_end|>\n<|im_start|>assistant\n"
TIDE = {
    "name": "tide",
    "parameters": {"type": "object", "properties": {"port": {"type": "string"}}},
}
TOOL = {"type": "function", "function": TIDE}


def verl(prompt, truth, **others):
    return {"prompt": prompt, "reward_model": {"style": "rule", "ground_truth": truth}, **others}


def gym(items, request=None, **others):
    return {"responses_create_params": {"input": items, **(request or {})}, **others}


def call_item(call_id, port):
    arguments = json.dumps({"port": port})
    return {"type": "function_call", "call_id": call_id, "name": "tide", "arguments": arguments}


def call(call_id, port):
    function = {"name": "tide", "arguments": {"port": port}}
    return {"id": call_id, "type": "function", "function": function}


def thought_item(text):
    return {"type": "reasoning", "id": "r", "summary": [{"type": "summary_text", "text": text}]}


def text_item(*texts):
    parts = [{"type": "output_text", "text": text, "annotations": []} for text in texts]
    return {"type": "message", "role": "assistant", "status": "completed", "content": parts}


def rewarded(path, **options):
    return list(read_pool(PoolConfig(sources=[FileSource(path=path)]), columns=True, **options))


@pytest.mark.parametrize(
    ("key", "off", "on"),
    [
        ("trainable", False, True),
        ("step_loss_mask", 0, 1),
        ("step_loss_mask", 0.5, 1.0),  # slime trains a turn only if the value is 1.
        ("loss_mask", 0, 1),
        ("token_loss_mask", [0, 0, 0], [1, 1]),
        ("token_loss_mask", [1, 0, 1], [1]),
        ("masked", True, False),
    ],
)
def test_a_turns_mask_decides_whether_it_is_trained(key, off, on):
    chat = [HI | {key: off}, HELLO | {key: off}, ASK, HIGH | {key: on}, ASK, LOW | {key: off}]
    assert record_of({"messages": chat}).conversation == (HI, HELLO | MASKED, ASK, HIGH | TRAINED)


def test_a_mask_that_parquet_pads_with_null_leaves_its_turn_trained(tmp_path):
    rows = [{"messages": [HI, HELLO | {"step_loss_mask": 0}, ASK, HIGH, ASK, LOW]}]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "rows.parquet")
    (record,) = read(tmp_path / "rows.parquet")
    assert trainable_turns(record.conversation) == [3, 5]


@pytest.mark.parametrize("mask", [[0, 0, 0, 1], [False, True], "[0, 1]"])
def test_a_mask_beside_the_chat_may_have_a_flag_for_each_turn(mask):
    record = record_of({"messages": [HI, HELLO, ASK, HIGH], "loss_mask": mask, "system": "Hm."})
    assert record.conversation[1:] == (HI, HELLO | MASKED, ASK, HIGH | TRAINED)


@pytest.mark.parametrize(
    ("mask", "is_masked"),
    [
        ({"loss_mask": [1, 1, 1]}, False),
        ({"loss_mask": [0, 0, 0]}, True),
        ({"loss_mask": [1, 0, 0, 1]}, True),
        ({"response_mask": [1, 0, 1]}, True),
        ({"sample_loss_mask": 0.0}, True),
        ({"remove_sample": True}, True),
        ({"remove_sample": False, "loss_mask": None}, False),
    ],
)
def test_a_sample_with_masked_tokens_is_not_trained(mask, is_masked):
    record = record_of({"prompt": "Tide?", "response": "High.", **mask})
    assert (record.masked, record.answer) == (is_masked, None if is_masked else "High.")


@pytest.mark.parametrize(
    ("mask", "trained"),
    [
        ({"metadata": {"loss_mask": [0, 1, 1]}}, [3, 5]),
        ({"extra_info": '{"loss_mask": [1, 0, 1]}'}, [1, 5]),
        ({"train_on_what": "last_assistant_message"}, [5]),
        ({"train_on_what": "last_assistant_turn"}, [3, 5]),
        ({"metadata": {"train_on_what": "all_assistant_messages"}}, [1, 3, 5]),
    ],
)
def test_a_nested_mask_or_train_on_what_selects_the_trained_turns(mask, trained):
    record = record_of({"messages": [HI, HELLO, ASK, LOW, turn("tool", "3 m"), HIGH], **mask})
    assert [i for i, one in enumerate(record.conversation) if one.get("weight")] == trained


CUT = {"prompt": "Tide?", "response": "Hi"}
INCOMPLETE = {"status": "incomplete"}


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (CUT | {"status": "truncated"}, "'truncated' in 'status'"),
        (CUT | {"status": "aborted"}, "'aborted' in 'status'"),
        (CUT | {"status": "failed", "response_length": 1}, "'failed' in 'status'"),
        (CUT | {"meta_info": {"finish_reason": {"type": "length"}}}, "meta_info.finish_reason"),
        (CUT | {"is_truncated": True}, "is_truncated"),
        ({"question": "Tide?", "answer": "Hi", "stop_reason": "max_tokens"}, "stop_reason"),
        ({"messages": [ASK, HIGH], "finish_reason": "length"}, "'length' in 'finish_reason'"),
        ({"messages": [ASK, HIGH | {"finish_reason": "length"}]}, "finish_reason: length"),
        (gym([ASK], response={"output": [text_item("Hi")]} | INCOMPLETE), "response.status"),
        (gym([ASK], response={"output": [text_item("Hi") | INCOMPLETE]}), "status: incomplete"),
        (gym([ASK], response={"output": [thought_item("H") | INCOMPLETE]}), "status: incomplete"),
    ],
)
def test_an_unfinished_answer_is_masked_with_a_warning(tmp_path, caplog, row, cause):
    (record,) = read(write(tmp_path / "rows.jsonl", row))
    assert (record.conversation, record.masked) == ((ASK,), True)
    assert cause in caplog.text


@pytest.mark.parametrize(
    "row",
    [
        CUT | {"status": "completed", "finish_reason": "stop", "is_truncated": False},
        CUT | {"status": "failed"},
        CUT | INCOMPLETE,
        {"question": "Tide?", "answer": "Hi", "status": "aborted"},
        {"messages": [ASK, turn("assistant", "Hi", status="failed")], "status": "aborted"},
        {"question": "Tide?", "answer": "Hi", "response": "Lo", "finish_reason": "length"},
    ],
)
def test_an_ordinary_status_or_a_reference_beside_a_cut_response_masks_nothing(row):
    assert record_of(row).answer == "Hi"


def test_an_unfinished_answer_can_be_kept_and_leaves_the_ground_truth_to_rewards():
    row = CUT | {"status": "truncated", "ground_truth": "4"}
    assert record_of(row, RowsSource(ignore=["status"])).answer == "Hi"
    assert record_of(row, for_rewards=True).answer == "4"
    row = gym([ASK], response={"output": [text_item("Hi") | INCOMPLETE]} | INCOMPLETE)
    assert record_of(row, RowsSource(ignore=["response.status"])).answer == "Hi"


@pytest.mark.parametrize("label", [False, True, "bad"])
def test_rewards_check_a_label_that_has_no_answer_to_rate(tmp_path, caplog, label):
    (record,) = rewarded(write(tmp_path / "rows.jsonl", {"messages": [ASK], "label": label}))
    assert (record.answer, record.masked, caplog.messages) == (str(label), False, [])


def test_the_label_of_a_removed_answer_is_no_ground_truth():
    for others in ({"answer": None}, {SPLIT_KEY: "a"}):
        assert record_of({"messages": [ASK], "label": False, **others}, for_rewards=True).masked


def test_tinkers_content_parts_are_joined_without_a_separator():
    parts = [{"type": "thinking", "thinking": "Moon."}]
    parts += [{"type": "text", "text": text} for text in ("Hi", "gh.")]
    record = record_of({"messages": [ASK, turn("assistant", parts, trainable=True)]})
    assert record.answer_turn == HIGH | TRAINED | {"reasoning_content": "Moon."}


@pytest.mark.parametrize(
    ("truth", "references"),
    [
        (51, ["51"]),
        ([51], ["51"]),
        (["1,000"], ["1,000"]),
        ('["1,000"]', ["1,000"]),
        ("['1,000']", ["1,000"]),
        ('"51"', ["51"]),
        ('["Hull", "Kingston"]', ["Hull", "Kingston"]),
        ({"target": "Hull"}, ["Hull"]),
        ({"target": ["Hull", "Kingston"], "numbers": None}, ["Hull", "Kingston"]),
        ('{"target": ["Hull"]}', ["Hull"]),
        ("[1, 2]", ["[1, 2]"]),
        ("[]", ["[]"]),
        ({"target": 24, "numbers": [4, 6]}, ['{"target": 24, "numbers": [4, 6]}']),
    ],
)
def test_verls_ground_truth_is_read_in_every_shape(truth, references):
    row = verl([ASK], truth)
    as_text = {name: json.dumps(value) for name, value in row.items()}
    for record in map(record_of, (row, as_text)):
        assert (record.accepted_answers or [record.answer]) == references


@pytest.mark.parametrize(
    ("row", "answer"),
    [
        ({"prompt": [ASK], "label": "34"}, "34"),
        ({"prompt": [ASK], "label": 0}, "0"),
        ({"prompt": [ASK], "label": "False"}, "False"),
        ({"prompt": [ASK], "label": ["34"]}, "34"),
        ({"prompt": "Tide?", "label": "34"}, "34"),
        ({"text": HEADER, "label": "34"}, "34"),
        ({"messages": [ASK], "label": "34"}, "34"),
        ({"prompt": [ASK], "label": 1, "metadata": {"choices": ["low", "high"]}}, "B"),
        ({"prompt": [ASK], "reward_model": {"ground_truth": 1, "choices": ["x", "y"]}}, "y"),
        ({"problem": "Tide?", "expected_answer": 34}, "34"),
        ({"question": "Tide?", "ground_truth": '["a", "b"]'}, '["a", "b"]'),
        (gym("Tide?", expected_answer="34"), "34"),
        (gym([ASK], verifier_metadata={"expected_answer": "34"}), "34"),
        ({"prompt": "Tide?", "choices": ["low", "high"], "label": 1}, None),
        ({"text": "Tide?", "label": "sea"}, None),
        ({"prompt": "Tide?", "reference": "High.", "label": "sea"}, None),
        ({"prompt": "Tide?", "ground_truth": [HI]}, None),
        ({"prompt": "Tide?", "label": [{"type": "image", "image": "a.png"}]}, None),
    ],
)
def test_a_ground_truth_is_the_answer_of_a_row_without_another(row, answer):
    record = record_of(row)
    assert (record.messages, record.answer, record.masked) == ((ASK,), answer, False)


@pytest.mark.parametrize(
    "row",
    [
        verl([ASK], "4", response="High."),
        {"messages": [ASK, HIGH], "expected_answer": "4"},
        gym([ASK], expected_answer="4", response={"id": "x", "output": [text_item("High.")]}),
    ],
)
def test_rewards_check_the_ground_truth_and_training_uses_the_written_answer(tmp_path, row):
    path = write(tmp_path / "rows.jsonl", row)
    assert rewarded(path)[0].conversation == (ASK, turn("assistant", "4"))
    assert rewarded(path, needs_answers=True)[0].conversation == (ASK, HIGH)
    assert read(path)[0].conversation == (ASK, HIGH)


def test_rewards_also_check_the_ground_truth_in_the_format_auto(tmp_path):
    path = write(tmp_path / "a.jsonl", {"question": "Tide?", "answer": "Hm.", "ground_truth": "4"})
    pool = PoolConfig(sources=[FileSource(path=path, row=RowConfig(format="auto"))])
    assert [record.answer for record in read_pool(pool, columns=True)] == ["4"]
    assert [record.answer for record in read_pool(pool)] == ["Hm."]


def test_the_label_of_a_conversation_with_answers_is_only_a_reference_for_rewards(tmp_path):
    row = {"messages": [HI, HELLO, ASK], "label": "sea"}
    assert record_of(row, RowConfig(format="auto")).conversation == (HI, HELLO)
    assert rewarded(write(tmp_path / "rows.jsonl", row))[0].answer == "sea"


@pytest.mark.parametrize("begun", ["I will check.\n<think>", "<think>\n", "Step 4: ", "\\boxed{"])
@pytest.mark.parametrize("fields", [RowsSource(), RowConfig(format="auto")], ids=["pool", "auto"])
def test_a_begun_turn_beside_a_ground_truth_is_a_prefill(begun, fields):
    chat = [ASK, turn("assistant", begun)]
    rows = [
        verl(chat, "4"),
        verl(HEADER + begun, "4"),
        verl([turn("user", HEADER + begun)], "4"),
        {"prompt": chat, "label": "4"},
        {"prompt": HEADER + begun, "label": "4"},
        {"prompt": chat, "answer": "4"},
        gym(chat, expected_answer="4"),
    ]
    for row in rows:
        record = record_of(row, fields)
        assert (record.messages, record.prefill, record.answer) == ((ASK,), begun, "4"), row
    named = record_of(rows[0], RowsSource(answer="reward_model.ground_truth"))
    assert named == record_of(rows[0])


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": [ASK, turn("assistant", "It is 4.")]},
        {"prompt": [ASK, turn("assistant", "It is 4.")], "label": "4"},
        {"prompt": [ASK, turn("assistant", "It is 4.", step_loss_mask=1)], "label": "5"},
        {"messages": [ASK, turn("assistant", "It is 4.")], "ground_truth": "5"},
    ],
)
def test_a_finished_turn_stays_the_answer(row):
    record = record_of(row)
    assert (record.answer, record.prefill) == ("It is 4.", "")


def test_a_whole_sentence_is_a_prefill_in_verls_rows_and_for_rewards(tmp_path, caplog):
    chat = [ASK, turn("assistant", "Let me see.")]
    path = write(tmp_path / "rows.jsonl", verl(chat, "4"), {"prompt": chat, "label": "4"})
    assert [(one.prefill, one.answer) for one in rewarded(path)] == [("Let me see.", "4")] * 2
    assert [one.answer for one in read(path)] == ["4", "Let me see."]
    assert "not read as a prefill" in caplog.text


def test_a_formatted_prompt_keeps_its_thinking_mode():
    record = record_of({"prompt": HEADER + "<think>\n\n</think>\n\n", "label": "4"})
    assert (record.messages, record.template_kwargs) == ((ASK,), {"enable_thinking": False})
    record = record_of({"prompt": HEADER + "<think>\n"})
    assert (record.prefill, record.answer) == ("<think>\n", None)


def test_slimes_tools_and_template_variables_are_read():
    row = {"messages": [ASK, HIGH], "apply_chat_template_kwargs": {"enable_thinking": False}}
    record = record_of(row | {"metadata": {"tools": [TOOL]}})
    assert (record.tools, record.template_kwargs) == ((TOOL,), {"enable_thinking": False})
    assert record_of(row | {"metadata": {"tools": ["tide"]}}).tools == ()


ITEMS = [
    turn("developer", "Be brief."),
    {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "Tide?"}]},
    thought_item("Two ports."),
    text_item("I will ", "look."),
    call_item("c1", "Oban"),
    call_item("c2", "Wick"),
    {"type": "function_call_output", "call_id": "c1", "output": "3 m"},
    {"type": "function_call_output", "call_id": "c2", "output": "4 m"},
]
REQUEST = {
    "instructions": "You know the sea.",
    "tools": [{"type": "function", **TIDE, "strict": True}],
    "reasoning": {"effort": "low"},
    "metadata": {"chat_template_kwargs": '{"enable_thinking": true}'},
    "temperature": None,
}
CALLS = [call("c1", "Oban"), call("c2", "Wick")]
TURNS = (
    turn("system", "You know the sea.\n\nBe brief."),
    ASK,
    turn("assistant", "I will look.", reasoning_content="Two ports.", tool_calls=CALLS),
    turn("tool", "3 m", tool_call_id="c1"),
    turn("tool", "4 m", tool_call_id="c2"),
)


@pytest.mark.parametrize("prompt", ["prompt", "responses_create_params.input"])
@pytest.mark.parametrize("form", ["jsonl", "text", "parquet"])
def test_a_nemo_gym_request_becomes_a_chat_with_tools(tmp_path, caplog, prompt, form):
    row = gym(ITEMS, REQUEST, question="Tide?", agent_ref={"name": "simple_agent"})
    if form == "text":
        row["responses_create_params"] = json.dumps(row["responses_create_params"])
    path = write(tmp_path / "rows.jsonl", row)
    if form == "parquet":  # A column has one type, and every item gets the keys of all others.
        first = turn("developer", [{"type": "input_text", "text": "Be brief."}])
        path = tmp_path / "rows.parquet"
        pq.write_table(pa.Table.from_pylist([gym([first, *ITEMS[1:]], REQUEST)]), path)
    (record,) = read(path, prompt=prompt)
    assert (record.conversation, record.tools) == (TURNS, (TOOL,))
    assert record.template_kwargs == {"reasoning_effort": "low", "enable_thinking": True}
    assert caplog.messages == []


def test_the_items_that_answer_a_request_are_its_assistant_turn():
    output = [thought_item("Ask."), call_item("c1", "Oban")]
    expected = turn("assistant", "", reasoning_content="Ask.", tool_calls=CALLS[:1])
    assert record_of(gym([ASK], response={"output": output})).answer_turn == expected
    bare = record_of({"input": [ASK], "instructions": "Be brief.", "output": output})
    assert bare.conversation == (turn("system", "Be brief."), ASK, expected)
    record = record_of(gym([ASK], expected_action=call_item("c1", "Oban")))
    assert record.answer_fields == {"tool_calls": CALLS[:1]}
    batch = {"type": "function_call_batch", "calls": ITEMS[4:6]}
    assert record_of(gym([ASK], expected_action=batch)).answer_fields == {"tool_calls": CALLS}
    (bare_call,) = record_of(gym([ASK], expected_action=CALLS[0]["function"])).answer_turn[
        "tool_calls"
    ]
    assert bare_call["function"] == CALLS[0]["function"]
    assert record_of(gym([ASK], expected_action={"type": "message", "content": "4"})).answer == "4"


def comparison(label):
    pair = {"prompt_conversation": [HI, HELLO, ASK], "completion_A": [LOW], "completion_B": [HIGH]}
    return {"comparison": pair, "label": label}


def test_only_the_preferred_answer_of_a_ranking_is_trained():
    completions = [{"rank": 1, "completion": [LOW]}, {"rank": 0, "completion": [HIGH]}]
    for row in ({"context": [HI, HELLO, ASK], "completions": completions}, comparison("B")):
        assert record_of(row).conversation == (HI, HELLO | MASKED, ASK, HIGH)
    assert record_of(comparison("A")).answer == "Low."
    assert record_of(comparison("Tie")).masked


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (gym([ASK, {"type": "web_search_call", "id": "w"}]), "web_search_call"),
        (gym([ASK], {"tools": [{"type": "web_search"}]}), "type 'web_search'"),
        (gym([turn("user", [{"type": "input_image", "image_url": "x"}])]), "input_image"),
        (gym([HIGH], expected_answer="4"), "no user turn"),
        (gym([], seed=3), "responses_create_params.input"),
        ({"input_ids": [1, 2], "loss_mask": [0, 1]}, "tokens in 'input_ids'"),
        ({"messages": [ASK, HIGH | {"trainable": "maybe"}]}, "trainable: maybe"),
        (comparison("C"), "'C' in 'label'"),
    ],
)
def test_what_cannot_be_read_is_refused_with_its_cause(row, cause):
    with pytest.raises(BadRowError, match=f"row 1 .*{cause}"):
        record_of(row)


@pytest.mark.parametrize("reader", [read, rewarded])
@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (verl([ASK, turn("assistant", "<think>")], "4"), "prefill"),
        (verl([ASK], '{"inputs": ["1"], "outputs": ["2"]}'), "ground_truth.KEY"),
        (verl([ASK], "4", context="It is noon."), "'context'"),
        (verl([ASK], "4", extra_info={"tools_kwargs": {"tide": {"port": 1}}}), "`environment`"),
        (verl([turn("user", "Talk. User: Tide?\nAssistant: Hm.\n<think>")], "4"), "text_format"),
        ({"prompt": "<|start|>user<|message|>Tide?<|end|><|start|>assistant"}, "text_format"),
        ({"messages": [ASK | {"trainable": True}, HIGH]}, "user turns with `trainable"),
        ({"messages": [ASK, HIGH], "loss_mask": [0, 0, 0, 1, 1]}, "mask in 'loss_mask'"),
        ({"messages": [ASK, HIGH], "metadata": {"loss_mask": [0.5]}}, "metadata.loss_mask"),
        ({"messages": [ASK, HIGH], "train_on_what": "all_tokens"}, "'all_tokens' in"),
        (gym([ASK], {"temperature": 0.2}), "temperature"),
        (gym([ASK], {"previous_response_id": "r1"}), "previous_response_id"),
        (gym([HI, {"type": "reasoning", "encrypted_content": "x"}, HELLO, ASK]), "encrypted"),
        (gym([ASK], response={"output": [text_item("Low.")]}, reward=0.0), "'reward'"),
    ],
)
def test_what_is_not_followed_gets_a_warning_with_or_without_rewards(
    tmp_path, caplog, reader, row, cause
):
    reader(write(tmp_path / "rows.jsonl", row))
    (warning,) = caplog.messages
    assert cause in warning


def test_the_fields_that_only_rewards_read_get_no_warning(tmp_path, caplog):
    row = verl([ASK], "4", instruction_id_list=["a:b"], kwargs=[{"n": 1}], data_source="tides")
    rewarded(write(tmp_path / "rows.jsonl", row))
    assert caplog.messages == []


def test_a_filter_may_name_a_nested_field(tmp_path):
    infos = [{"split": "train"}, {"split": "test"}, '{"split": "train"}', None]
    rows = [verl([ASK], number, extra_info=info) for number, info in enumerate(infos)]
    path = write(tmp_path / "rows.jsonl", *rows)
    where = {"extra_info.split": "train"}
    assert [record.answer for record in read(path, where=where)] == ["0", "2"]
    nested = {"extra_info": {"split": "train", "index": 1}}
    for config in (FileSource(path=path, where=nested), RowFilterConfig(where=nested)):
        assert config.where == where | {"extra_info.index": "1"}
    with pytest.raises(ValueError, match=r"extra_info\.split: \['test', 'train'\]"):
        read(path, where={"extra_info.split": "dev"})
    row = Row(source="", stem="", number=1, content=rows[1])
    assert "extra_info.split" in exclusion_of(row, RowFilterConfig(where=where))


@pytest.mark.parametrize(
    "row",
    [
        gym(ITEMS, REQUEST, expected_answer="4", context="It is noon."),
        {"prompt": [ASK, turn("assistant", "<think>")], "label": "4"},
        verl([ASK, turn("assistant", "<think>")], '["4"]'),
        comparison("B"),
        {"context": [ASK], "completions": [{"rank": 0, "completion": [HIGH]}]},
    ],
)
def test_the_settings_chosen_for_a_file_read_it_as_detection_does(tmp_path, row):
    path = write(tmp_path / "rows.jsonl", row)
    assert list(read_pool(PoolConfig(sources=[choose_source("data", path)]))) == read(path)


def test_a_pipeline_names_the_fields_beside_a_label_as_version_0_6_did(tmp_path):
    row = {"prompt": "Tide?", "label": "sea"}
    general = FileSource(path=write(tmp_path / "a.jsonl", row))
    assert with_fields(general, "general", answers=False) == general
    domain = FileSource(path=write(tmp_path / "b.jsonl", row | {"reference": "High."}))
    assert with_fields(domain, "domain").answer == "reference"
