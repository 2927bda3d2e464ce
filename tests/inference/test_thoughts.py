"""Separating thoughts from answers, and the longer limit of responses that think."""

import copy
import importlib.util
import json
import runpy

import pytest

from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.data.tokens.thoughts import (
    SplitText,
    leading_thought,
    may_think,
    reply_text,
    response_text,
    split_thought,
)
from megadistill.data.tokens.tool_parsers import HERMES
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.chat import Usage, run_each
from megadistill.inference.requests import BatchRequest, ChatRequest, SamplingParams
from megadistill.inference.serving import served_model
from megadistill.inference.thought_limits import generate_with_thoughts, with_thinking_context
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.thinking_models import (
    FAMILIES,
    QUESTION,
    exchange,
    thinking_tokenizer,
    write_thinking_model,
    written,
)
from tests.helpers.tiny import write_model_config
from tests.inference.scripted import Endpoint, ScriptedEngine, completion

THOUGHT = "Is it at dawn? No, that is low water."


def decoded(name, prompt, response):
    tokenizer = thinking_tokenizer(name)
    return response_text(tokenizer, tokenizer.encode(prompt), tokenizer.encode(response))


@pytest.mark.parametrize("name", FAMILIES)
def test_a_rendered_response_is_split_into_thought_and_answer(name):
    text = decoded(name, *exchange(name, THOUGHT, "At noon."))
    assert split_thought(text) == SplitText(THOUGHT, "At noon.", is_unfinished=False)
    assert not [t for t in FAMILIES[name].special if t in text and "think>" not in t]
    assert may_think(thinking_tokenizer(name))


@pytest.mark.parametrize("name", FAMILIES)
def test_a_response_truncated_inside_its_thought_has_no_answer(name):
    prompt, response = exchange(name, THOUGHT, "At noon.")
    text = decoded(name, prompt, response.partition(" No,")[0])
    assert split_thought(text) == SplitText("Is it at dawn?", "", is_unfinished=True)


@pytest.mark.parametrize("name", ["qwen3", "gemma4", "gpt_oss", "magistral", "granite_3_2"])
def test_an_answer_without_a_thought_is_decoded_as_it_is(name):
    assert decoded(name, *exchange(name, "", "At noon.")) == "At noon."


def test_gemmas_prompt_with_thinking_off_opens_no_thought():
    prompt = thinking_tokenizer("gemma4").apply_chat_template(
        QUESTION, tokenize=False, add_generation_prompt=True, enable_thinking=False
    )
    assert decoded("gemma4", prompt, "At noon.<turn|>") == "At noon."
    assert not may_think(thinking_tokenizer("gemma4"), enable_thinking=False)


def test_gpt_oss_has_no_answer_at_any_token_before_its_final_channel():
    tokenizer = thinking_tokenizer("gpt_oss")
    prompt, response = exchange("gpt_oss", "Dawn?", "Noon.")
    ids = tokenizer.encode(response.partition("Noon.")[0])
    for length in range(1, len(ids) + 1):
        split = split_thought(response_text(tokenizer, tokenizer.encode(prompt), ids[:length]))
        assert (split.answer, split.is_thinking) == ("", True)


def test_gemmas_thought_is_split_as_by_vllm():
    # Importing vLLM takes seconds, and this module of it has no imports.
    (package,) = importlib.util.find_spec("vllm").submodule_search_locations
    parse = runpy.run_path(f"{package}/reasoning/gemma4_utils.py")["parse_thinking_output"]
    for thought in (THOUGHT, "thought\nfor food", "1.\n\n2."):
        prompt, response = exchange("gemma4", thought, "At\nnoon.")
        split = split_thought(decoded("gemma4", prompt, response))
        assert {"thinking": split.thought, "answer": split.answer} == parse(response)


@pytest.mark.parametrize(
    "text",
    [
        "<|channel>thought\nDawn?\n<channel|>Noon.",
        "Dawn?<channel|>Noon.",
        "<|channel|>analysis<|message|>Dawn?<|end|><|start|>assistant<|channel|>final<|message|>Noon.",
        "<|channel|>analysis<|message|>Dawn?<|end|>\n<|channel|>final<|message|>Noon.<|return|>\n",
        "analysisDawn?assistantfinalNoon.",
        "[THINK]Dawn?[/THINK]Noon.",
        "Dawn?</seed:think>Noon.",
        "Here's my thought process: Dawn? Here's my response: Noon.",
        "<think>Dawn?</think><response>Noon.</response>",
        "<|begin_of_thought|>Dawn?<|end_of_thought|><|begin_of_solution|>Noon.<|end_of_solution|>",
        "◁think▷Dawn?◁/think▷Noon.",
        "<unused94>thought\nDawn?<unused95>Noon.",
        "Dawn?<unused95>Noon.",
        "<|im_start|>think\nDawn?\n<|im_start|>answer\nNoon.",
        "<|content_thinking|>Dawn?<|end_message|><|message_model|><|content_text|>Noon.",
        "<thinking>Dawn?</thinking>\nNoon.",
        "<thought>Dawn?</thought>Noon.",
        "<reasoning>Dawn?</reasoning>Noon.",
        "## Thinking\n\nDawn?\n\n## Final Response\n\nNoon.",
    ],
)
def test_a_familys_own_markers_are_recognized_without_a_tokenizer(text):
    assert split_thought(text) == SplitText("Dawn?", "Noon.", is_unfinished=False)
    assert split_thought(leading_thought(text) + "Dusk.") == SplitText("Dawn?", "Dusk.", False)


@pytest.mark.parametrize(
    "text",
    [
        "analysis of the tides",
        "Here is my thought process: add them. The sum is 4.",
        "Mistral's models write [THINK] and then [/THINK].",
        "<thought>Look it up.</thought><action>search</action>",
        "<reasoning>Add them.</reasoning>\n<answer>4</answer>",
        "## Thinking\nfast and slow",
        "<think_tank>Brookings</think_tank>",
        "<response>OK</response>",
    ],
)
def test_text_that_only_resembles_a_thought_is_an_answer(text):
    assert split_thought(text) == SplitText(None, text, is_unfinished=False)
    tokenizer = chat_tokenizer("llama3")
    assert response_text(tokenizer, tokenizer.encode("?"), tokenizer.encode(text)) == text
    assert not may_think(tokenizer)


@pytest.mark.parametrize(
    ("before", "rest"),
    [
        ("<|START_THINKING|>Dawn?<|END_THINKING|>", "<|START_RESPONSE|>D<|END_RESPONSE|>"),
        ("<think>Dawn?</think>\n", "Noon <think>Noon?"),
        (
            "<|channel|>analysis<|message|>?<|end|>\n<|start|>assistant<|channel|>final<|message|>",
            "turn<|return|>\n",
        ),
        ("", "A <think> tag opens A thought."),
        ("<think>Dawn?</think>\n", ""),
    ],
)
def test_the_leading_thought_ends_where_the_answer_begins(before, rest):
    assert leading_thought(before + rest) == before


def test_a_call_inside_any_familys_thought_is_not_a_call():
    call = '<tool_call>{"name": "tide", "arguments": {}}</tool_call>'
    assert HERMES.parse(f"<seed:think>Maybe {call}</seed:think>No.", ()) == ()
    assert len(HERMES.parse(f"<seed:think>Maybe {call}</seed:think>{call}", ())) == 1


def test_only_responses_that_think_exceed_the_usual_limit():
    tokenizer = thinking_tokenizer("gemma4")
    replies = {
        "short": "Noon.",
        "thinks": written("gemma4", "hm " * 30, "Noon."),
        "rambles": "noon " * 30,
        "empty thought": "<|channel>thought\n<channel|>" + "noon " * 30,
        "never ends": written("gemma4", "hm " * 300, "Noon."),
    }
    engine = ScriptedEngine(tokenizer, replies.get)
    requests = [
        BatchRequest(key=key, token_ids=tokenizer.encode(prompt), seed=0)
        for key, prompt in enumerate(replies)
    ]
    sampling = SamplingParams(max_tokens=20)
    results = {
        tokenizer.decode(prompt): (list(response.token_ids), response.finish_reason)
        for prompt, response in generate_with_thoughts(engine, tokenizer, requests, sampling, 200)
    }
    ids = {prompt: tokenizer.encode(reply) for prompt, reply in replies.items()}
    assert results == {
        "short": (ids["short"], "stop"),
        "thinks": (ids["thinks"], "stop"),
        "rambles": (ids["rambles"][:20], "length"),
        "empty thought": (ids["empty thought"][:20], "length"),
        "never ends": (ids["never ends"][:200], "length"),
    }
    assert len(engine.prompts) == len(replies) + 1


def test_a_longer_context_stays_within_the_positions_and_the_cache(tmp_path):
    def context(tokenizer, *, gpu=True, **config):
        model = write_model_config(tmp_path / f"model-{len(list(tmp_path.iterdir()))}", **config)
        usual = EngineSettings(
            model=model, precision="bf16", max_model_len=1024, gpu=gpu, limits=EngineConfig()
        )
        return with_thinking_context(usual, tokenizer, enable_thinking=None).max_model_len

    thinker = thinking_tokenizer("qwen3")
    assert context(thinker, max_position_embeddings=40960) == 8192
    assert context(thinker, max_position_embeddings=2048) == 2048
    assert context(chat_tokenizer("llama3"), max_position_embeddings=40960) == 1024
    # Qwen3-0.6B's cache takes 224 KiB per token in fp32, so 1 GiB holds 4,681 tokens.
    shape = {"num_hidden_layers": 28, "num_key_value_heads": 8, "head_dim": 128}
    shape |= {"num_attention_heads": 16, "hidden_size": 1024, "max_position_embeddings": 40960}
    assert 3500 < context(thinker, gpu=False, **shape) < 4681


def ask(script, path, **options):
    """Ask a served model whose server follows `script`. Return the reply and the requests."""
    server = Endpoint(script)
    model = served_model("m", server.url, "key", ServedConfig(path=str(path), **options))
    request = ChatRequest(
        messages=QUESTION, sampling=SamplingParams(max_tokens=8), thinking_max_tokens=500
    )
    replies = []

    async def one(_):
        replies.append(await model.ask(request, Usage()))

    try:
        run_each(one, [0], [model])
    finally:
        server.stop()
    return replies[0], server.bodies


def without_parser(name, thought, answer):
    """Return the script of a vLLM server that has no reasoning parser."""
    tokenizer = thinking_tokenizer(name)
    ids = tokenizer.encode(written(name, thought, answer))[:-1]

    def script(_, body):
        kept = ids[: body["max_tokens"]]
        text = tokenizer.decode(kept, skip_special_tokens=body.get("skip_special_tokens", True))
        return 200, completion(text, "stop" if kept == ids else "length", 10, len(kept))

    return script


@pytest.mark.parametrize("name", ["deepseek_r1", "gemma4", "magistral", "exaone"])
def test_a_served_model_finishes_its_thought_without_a_reasoning_parser(name, tmp_path):
    model = write_thinking_model(tmp_path / "model", name)
    reply, bodies = ask(without_parser(name, THOUGHT, "Noon."), model)
    assert split_thought(reply.text) == SplitText(THOUGHT, "Noon.", is_unfinished=False)
    assert [body["max_tokens"] for body in bodies] == [8, 500]


def test_a_reply_is_not_requested_again_without_a_thought_or_with_a_fixed_limit(tmp_path):
    model = write_thinking_model(tmp_path / "model", "gemma4")
    reply, bodies = ask(without_parser("gemma4", "", "noon " * 30), model)
    assert (reply.cut, reply.is_cut_in_thought, len(bodies)) == (True, False, 1)
    script = without_parser("gemma4", THOUGHT, "Noon.")
    reply, bodies = ask(script, model, extra_body={"max_tokens": 12})
    assert (reply.is_cut_in_thought, len(bodies)) == (True, 1)


@pytest.mark.parametrize(
    ("message", "usage"),
    [
        ({"content": "No", "reasoning": "Dawn?"}, {}),
        ({"content": "No", "reasoning_content": "Dawn?"}, {}),
        ({"content": "No"}, {"completion_tokens_details": {"reasoning_tokens": 7}}),
        ({"content": None}, {}),
    ],
)
def test_a_thought_that_the_server_separates_gets_the_longer_limit(message, usage, tmp_path):
    cut = json.loads(completion("", "length", 10, 8))
    cut["choices"][0]["message"] |= message
    cut["usage"] |= usage
    options = {"options": ["--reasoning-parser=qwen3"]}
    reply, _ = ask(lambda n, _: "Noon." if n else (200, json.dumps(cut)), tmp_path, **options)
    assert (reply.text, reply.cut) == ("Noon.", False)
    refusal = (400, "max_tokens must be at most 256")
    options["max_repeated_errors"] = 1  # Such refusals come in a row, and must not stop the shard.
    reply, _ = ask(lambda n, _: refusal if n else (200, json.dumps(cut)), tmp_path, **options)
    assert reply.cut


@pytest.mark.parametrize("is_special", [False, True])
def test_medgemmas_thought_is_found_whether_or_not_its_markers_are_special(is_special):
    tokenizer = copy.deepcopy(chat_tokenizer("llama3"))
    tokenizer.add_tokens(["<unused94>", "<unused95>"], special_tokens=is_special)
    assert not may_think(tokenizer)  # Gemma 3 has the same tokens.

    def split(response):
        ids = tokenizer.encode(response, add_special_tokens=False)
        offline = split_thought(response_text(tokenizer, tokenizer.encode("?"), ids))
        assert split_thought(reply_text(tokenizer, "?", response)) == offline
        return offline

    whole = "<unused94>thought\nDawn?<unused95>Noon.<|eot_id|>"
    assert split(whole) == SplitText("Dawn?", "Noon.", is_unfinished=False)
    assert split("<unused94>thought\nDawn?") == SplitText("Dawn?", "", is_unfinished=True)
    assert split("<unused95>") == SplitText(None, "<unused95>", is_unfinished=False)


def test_a_label_that_is_a_special_token_stays_in_the_answer():
    tokenizer = copy.deepcopy(chat_tokenizer("llama3"))
    tokenizer.add_tokens(["<spam>"], special_tokens=True)
    response = tokenizer.encode("<spam><|eot_id|>", add_special_tokens=False)
    assert response_text(tokenizer, tokenizer.encode("?"), response) == "<spam>"


@pytest.mark.parametrize("name", ["qwen3", "special_think", "gemma4", "gpt_oss", "magistral"])
def test_a_label_that_is_a_special_token_stays_after_a_thought(name):
    tokenizer = copy.deepcopy(thinking_tokenizer(name))
    tokenizer.add_tokens(["<spam>"], special_tokens=True)
    prompt, response = exchange(name, THOUGHT, "<spam>")
    offline = response_text(tokenizer, tokenizer.encode(prompt), tokenizer.encode(response))
    for text in (offline, reply_text(tokenizer, prompt, response)):
        assert split_thought(text) == SplitText(THOUGHT, "<spam>", is_unfinished=False)
