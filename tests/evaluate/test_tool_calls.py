"""Conversations with tools in an evaluation, with a scripted engine and a scripted endpoint."""

import json
from dataclasses import asdict

import pytest

from megadistill.common.utils.hashing import fingerprint
from megadistill.config import ConfigError, EvaluateConfig, parse
from megadistill.data.pools import make_pools
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.evaluate import compare, generating, requirements
from megadistill.evaluate.benchmarks import read_items
from megadistill.evaluate.benchmarks.raft import D_ACC
from megadistill.evaluate.benchmarks.tool_calls import score_calls
from megadistill.evaluate.inputs import heldout_file
from megadistill.evaluate.local_models import prompt_ids
from megadistill.evaluate.pipeline import Evaluation
from megadistill.evaluate.protocol import Benchmark, Item, read_benchmark, user
from megadistill.inference.call_format import call_parser
from tests.evaluate.test_evaluation import World
from tests.helpers.chat_templates import chat_tokenizer, make_chat_tokenizer
from tests.inference.scripted import Endpoint, ScriptedEngine, endpoint_tree, use_engines
from tests.inference.test_tool_parsers import PHI_4_MINI, tool

TOOLS = [tool("tide", port="string"), tool("moon")]


def called(name, **arguments):
    function = {"name": name, "arguments": json.dumps(arguments)}
    return {"role": "assistant", "tool_calls": [{"type": "function", "function": function}]}


def conversation(number):
    """A masked call, its result, the call that is scored, its result, and a plain answer."""
    messages = [
        {"role": "user", "content": f"tide at port {number}?"},
        called("moon") | {"weight": 0, "reasoning_content": "first the moon"},
        {"role": "tool", "content": "full"},
        called("tide", port=str(number)),
        {"role": "tool", "content": "noon"},
        {"role": "assistant", "content": "At noon."},
    ]
    return {"messages": messages, "tools": TOOLS, "system": "Be brief."}


def write(tmp_path, rows):
    file = tmp_path / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def served(tmp_path, family):
    directory = tmp_path / family
    chat_tokenizer(family).save_pretrained(directory)
    (directory / "config.json").write_text("{}")
    return {"kind": "serve", "path": str(directory)}


def tree(tmp_path, systems, **benchmarks):
    runs_dir = str(tmp_path / "runs")
    common = {"name": "tiny", "runs_dir": runs_dir, "device": "cpu"}
    return common | {"systems": systems, "benchmarks": benchmarks}


def completion(content, *functions):
    calls = [{"id": "x", "type": "function", "function": function} for function in functions]
    message = {"role": "assistant", "content": content, "tool_calls": calls}
    return 200, json.dumps({"choices": [{"message": message, "finish_reason": "stop"}]})


def test_local_models_and_endpoints_are_scored_on_the_same_turns(tmp_path, monkeypatch):
    """The four calls are correct, wrong in an argument, wrong in the name, and malformed."""
    attempts = [("tide", '{"port": "0"}'), ("tide", '{"port": 1}'), ("moon", "{}"), ("tide", "{")]

    def attempt(prompt):
        return attempts[int(prompt.partition("at port ")[2][0])]

    def local(prompt):
        if "noon" in prompt:
            return "Noon.</s>"
        return '[TOOL_CALLS] [{{"name": "{}", "arguments": {}}}]</s>'.format(*attempt(prompt))

    def remote(number, body):
        name, arguments = attempt(body["messages"][1]["content"])
        return completion(None, {"name": name, "arguments": arguments})

    engine = ScriptedEngine(chat_tokenizer("mistral"), local)
    use_engines(monkeypatch, lambda settings: engine)
    monkeypatch.setattr(compare, "draw", lambda table, file: file)
    rows = [conversation(n) | {"chat_template_kwargs": {"style": "terse"}} for n in range(4)]
    path = {"path": str(write(tmp_path, rows))}
    endpoint = Endpoint(remote)
    extra_body = {"chat_template_kwargs": {"style": "long", "enable_thinking": False}}
    systems = {
        "local": served(tmp_path, "mistral"),
        "remote": endpoint_tree(endpoint.url, extra_body=extra_body),
    }
    world = World(tmp_path, {}, tree(tmp_path, systems, tool_calls=path, no_tool_calls=path))
    try:
        table = world.run()
    finally:
        endpoint.stop()
    for system, restraint in (("local", 1.0), ("remote", 0.0)):
        summary = json.loads((tmp_path / f"runs/tiny/results/{system}/summary.json").read_text())
        shares = {"parses": 0.75, "names_match": 0.5, "arguments_match": 0.25, "no_call": 0.0}
        assert summary["tool_calls"]["details"] == shares
        assert summary["tool_calls"]["score"]["value"] == 0.25
        assert summary["no_tool_calls"]["score"]["value"] == restraint
    # The Wilson interval of 3 successes in 4 trials.
    assert table.replace("\\", "").count("parse 75.0 [30.1, 95.4]") == 2
    assert all("[AVAILABLE_TOOLS]" in prompt and "full" in prompt for prompt in engine.prompts)
    body = min(endpoint.bodies, key=lambda body: len(body["messages"]))
    system, _, call, result = body["messages"]
    assert body["tools"] == TOOLS
    assert body["chat_template_kwargs"] == {"style": "terse", "enable_thinking": False}
    assert system == {"role": "system", "content": "Be brief."}
    assert call.keys() == {"role", "content", "reasoning_content", "tool_calls"}
    assert result["tool_call_id"] == call["tool_calls"][0]["id"]


@pytest.mark.parametrize(
    ("reference", "written", "is_equal"),
    [
        ([{"a": 1, "b": [2]}], [{"b": [2.0], "a": 1.0}], True),
        ([{"a": 1}, {"a": 2}], [{"a": 2}, {"a": 1}], True),
        ([{"a": [1]}], [{"a": [True]}], False),
        ([{"a": 0}], [{"a": False}], False),
        ([{"a": 1}], [{"a": "1"}], False),
        ([{"a": [1, 2]}], [{"a": [2, 1]}], False),
        ([{"a": []}], [{"a": {}}], False),
        ([{}], [{"a": None}], False),
        ([{"a": 1}, {"a": 1}, {"a": 2}], [{"a": 1}, {"a": 2}, {"a": 2}], False),
    ],
)
def test_arguments_are_compared_as_json_values(reference, written, is_equal):
    expected = [{"name": "f", "arguments": arguments} for arguments in reference]
    item = Item(id="1", messages=user("?"), text="?", reference=expected)
    score = score_calls(item, "", [ToolCall("f", arguments) for arguments in written])
    assert (score.details["names_match"], score.value) == (1, is_equal)


def test_another_format_gives_the_same_item(tmp_path):
    call = json.dumps({"name": "tide", "arguments": {"port": "1"}})
    turns = [{"from": "human", "value": "tide?"}, {"from": "function_call", "value": call}]
    llama_factory = {"conversations": turns, "tools": json.dumps([t["function"] for t in TOOLS])}
    openai = {"messages": [*user("tide?"), called("tide", port="1")], "tools": TOOLS}
    first, second = read_items("tool_calls", str(write(tmp_path, [llama_factory, openai])))
    assert (first.id, first.reference) == ("1::turn-1", [json.loads(call)])
    assert asdict(first) | {"id": second.id} == asdict(second)


def test_a_reference_call_may_be_written_in_the_text_of_its_turn(tmp_path):
    def row(call):
        answer = {"role": "assistant", "content": f"<tool_call>\n{call}\n</tool_call>"}
        return {"messages": [*user("moon?"), answer], "tools": TOOLS}

    call = {"name": "moon", "arguments": {}}
    (item,) = read_items("tool_calls", str(write(tmp_path, [row(json.dumps(call))])))
    assert item.reference == [call]
    with pytest.raises(ValueError, match=r"row 1: .*'1::turn-1'"):
        list(read_items("no_tool_calls", str(write(tmp_path, [row("{moon")]))))


@pytest.mark.parametrize(
    ("family", "changes", "problem"),
    [
        ("gemma", {}, "systems.mine: .*tool definitions"),
        ("qwen3", {"options": ["--seed=1"]}, "systems.mine.options: .*--tool-call-parser"),
    ],
)
def test_a_model_that_cannot_be_scored_is_rejected_at_once(tmp_path, family, changes, problem):
    systems = {"mine": served(tmp_path, family) | changes}
    path = {"path": str(write(tmp_path, [conversation(0)]))}
    with pytest.raises(ValueError, match=problem):
        requirements.check(parse(EvaluateConfig, tree(tmp_path, systems, tool_calls=path)))


def test_phi_4_mini_gets_its_tools_in_the_system_turn(tmp_path):
    tokenizer = make_chat_tokenizer("phi")
    tokenizer.add_special_tokens({"extra_special_tokens": ["<|tool_call|>", "<|/tool_call|>"]})
    tokenizer.chat_template = PHI_4_MINI
    (item,) = read_items("tool_calls", str(write(tmp_path, [conversation(0)])))
    prompt = prompt_ids(item, tokenizer, None, None)
    tools = json.dumps([one["function"] for one in TOOLS])
    call = '<|tool_call|>[{"name": "moon", "arguments": {}}]<|/tool_call|>'
    assert tokenizer.decode(prompt).startswith(f"<|system|>Be brief.<|tool|>{tools}<|/tool|>")
    assert call in tokenizer.decode(prompt)
    assert tokenizer.convert_tokens_to_ids("<|tool_call|>") in prompt
    assert call_parser(tokenizer)(prompt, tokenizer.encode(call), TOOLS) == (ToolCall("moon", {}),)


@pytest.mark.parametrize("split", ["content", "id"])
def test_a_pool_gives_the_turns_that_training_holds_out(tmp_path, split):
    source = {"kind": "file", "path": str(write(tmp_path, map(conversation, range(12))))}
    pools = {"agent": {"sources": [source], "turns": "all"}}
    data = {"pools": pools, "heldout_fraction": 0.4, "split": split}
    base = tree(tmp_path, {"mine": served(tmp_path, "qwen3")}, tool_calls={"pool": "agent"})
    config = parse(EvaluateConfig, base | {"data": data})
    items = list(read_items("tool_calls", str(heldout_file(config, "agent", tmp_path / "out"))))
    pool = make_pools(config.data, chat_tokenizer("qwen3"), 0, ["agent"])["agent"]
    calls = [prompt for prompt in pool.heldout if prompt.answer_fields.get("tool_calls")]
    assert 0 < len(items) < 12
    assert [prompt_ids(item, chat_tokenizer("qwen3"), None, None) for item in items] == [
        list(prompt.token_ids) for prompt in calls
    ]
    with pytest.raises(ConfigError, match=r"tool_calls\.pool: .*'agent'"):
        parse(EvaluateConfig, base)


def test_a_judge_sees_the_whole_conversation(tmp_path):
    (item,) = read_items("d_acc", str(write(tmp_path, [conversation(7)])))
    (request,) = D_ACC.judged.requests(item, "Noon.")
    assert item.reference == "At noon."
    for part in ("Be brief.", "port 7", '{"port": "7"}', "tool: full", '"parameters"'):
        assert part in request.messages[-1]["content"]


def own_item(row):
    return Item(id="1", messages=user(row["question"]), text="", reference=row["target"])


@pytest.mark.parametrize("kind", ["d_acc", "medqa", "custom"])
def test_every_benchmark_reads_the_fields_beside_a_question_or_names_them(tmp_path, caplog, kind):
    answers = {
        "d_acc": {"answer": "noon"},
        "medqa": {"options": ["noon", "dusk"], "answer_idx": "A"},
        "custom": {"target": "noon"},
    }
    beside = {"System": "Be brief.", "history": [["Hi.", "Hello."]], "enable_thinking": False}
    row = {"question": "When?", "tools": TOOLS, "passage": "Tides turn.", **beside, **answers[kind]}
    own = Benchmark(title="Mine", rows=own_item)
    benchmark = own if kind == "custom" else generating.get_benchmark(kind)
    (item,) = read_benchmark(benchmark, write(tmp_path, [row]), warn_as="mine.path")
    assert [turn["content"][:5] for turn in item.messages] == ["Be br", "Hi.", "Hello", "When?"]
    assert item.chat_inputs == {"tools": (*TOOLS,), "template_kwargs": {"enable_thinking": False}}
    (warning,) = caplog.messages
    assert "mine.path" in warning
    assert [name for name in row if repr(name) in warning] == ["passage"]


def test_a_field_that_a_custom_benchmark_reads_is_left_to_it(tmp_path):
    def to_item(row):
        return Item(id="1", messages=user(row["question"]), text="", group=row["system"])

    file = write(tmp_path, [{"question": "Which nerve?", "system": "nervous"}])
    (item,) = read_benchmark(Benchmark(title="Mine", rows=to_item), file)
    assert item.messages == user("Which nerve?")
    assert list(item.key_fields()) == ["id", "messages", "text", "choices", "reference", "group"]


@pytest.mark.parametrize("beside", [{}, {"system": "Be brief."}, {"tools": TOOLS}])
def test_only_rows_whose_context_was_dropped_get_new_shards(tmp_path, beside):
    file = write(tmp_path, [{"question": "When?", "answer": "noon", **beside}])
    systems = {"mine": endpoint_tree("http://127.0.0.1:1/v1")}  # It is never contacted.
    config = parse(EvaluateConfig, tree(tmp_path, systems, d_acc={"path": str(file)}))
    items = Evaluation.of(config, gpu=False).items("d_acc", file).items
    assert (items.content == fingerprint(file)) == (not beside)
