"""Models behind real HTTP that answer well, badly, late, or not at all."""

import asyncio
import errno
import json
import logging
import threading
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from megadistill.config.inference import EndpointConfig, ServedConfig
from megadistill.data.tokens.thoughts import open_thought
from megadistill.inference.chat import ChatError, ChatModel, Usage, open_endpoint, run_each
from megadistill.inference.requests import (
    ChatRequest,
    ChatResponse,
    SamplingParams,
    without_thinking,
)
from tests.inference.scripted import Endpoint, completion, endpoint_tree

Serve = Callable[..., Endpoint]
REQUEST = ChatRequest(
    messages=[{"role": "user", "content": "What is it?"}], sampling=SamplingParams(max_tokens=9)
)


def ask(
    server: Endpoint, usage: Usage, request: ChatRequest = REQUEST, count: int = 1, **changes: Any
) -> list[ChatResponse | str]:
    """The answers to `count` equal requests, or the reason why there is none."""
    model = open_endpoint("strong", EndpointConfig(**endpoint_tree(server.url) | changes))
    found: list[ChatResponse | str] = []

    async def one(_: int) -> None:
        try:
            found.append(await model.ask(request, usage))
        except ChatError as error:
            found.append(str(error))

    run_each(one, range(count), [model])
    return found


def test_a_request_returns_the_answer_and_records_token_usage(serve: Serve) -> None:
    server = serve(lambda *_: (200, completion("A fig", "length", completion_tokens=7)))
    sampling = SamplingParams(
        temperature=0.5, top_p=0.9, top_k=20, repetition_penalty=1.05, max_tokens=7
    )
    request = ChatRequest(messages=REQUEST.messages, sampling=sampling, seed=5)
    usage = Usage()
    found = ask(server, usage, request, extra_body={"reasoning_effort": "low"})
    assert found == [ChatResponse(text="A fig", cut=True)]
    assert usage == Usage(requests=1, prompt_tokens=10, completion_tokens=7)
    assert server.bodies == [
        {
            "model": "m",
            "messages": [{"role": "user", "content": "What is it?"}],
            "temperature": 0.5,
            "top_p": 0.9,
            "top_k": 20,
            "repetition_penalty": 1.05,
            "max_tokens": 7,
            "seed": 5,
            "reasoning_effort": "low",
        }
    ]
    ask(server, usage)
    assert server.bodies[1].keys() == {"model", "messages", "temperature", "top_p", "max_tokens"}


def test_a_served_model_caps_max_tokens_and_detects_an_open_thinking_block(
    serve: Serve,
) -> None:
    server = serve(lambda *_: (200, completion("hm, a fig", "length")))
    config = ServedConfig(path="x", max_model_len=5)
    model = ChatModel("mine", "m", server.url, "key", config, opening="assistant\n<think>\n")
    found = []

    async def one(_: int) -> None:
        found.append(await model.ask(REQUEST, Usage()))

    run_each(one, [0], [model])
    assert server.bodies[0]["max_tokens"] == 5
    assert [without_thinking(answer.text) for answer in found] == [""]


def reply_with(finish_reason: str | None = "stop", **message: Any) -> tuple[int, str]:
    said = json.loads(completion(""))
    said["choices"][0] |= {"message": message, "finish_reason": finish_reason}
    return 200, json.dumps(said)


@pytest.mark.parametrize("reason", ["length", "MAX_TOKENS", "model_context_window_exceeded"])
def test_a_reply_truncated_in_its_reasoning_field_is_the_models_failure(
    serve: Serve, reason: str
) -> None:
    server = serve(lambda *_: reply_with(reason, content=None, reasoning_content="It may be"))
    usage = Usage()
    expected = ChatResponse(text="", cut=True, out_of_context=True, reasoning="It may be")
    assert ask(server, usage) == [expected]
    assert usage == Usage(requests=1, prompt_tokens=10, completion_tokens=5)


THINKING_PART = {"type": "thinking", "thinking": [{"type": "text", "text": "Sweet?"}]}


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (reply_with(content=None, reasoning_content="A fig"), "answer_in_reasoning_field"),
        (reply_with(content="\n", reasoning="A fig"), "answer_in_reasoning_field"),
        (reply_with(content=[THINKING_PART]), "answer_in_reasoning_field"),
        (reply_with(content=""), "empty_reply"),
        (reply_with(content="<|im_end|>"), "empty_reply"),
        (reply_with("tool_calls", content=None, tool_calls=[]), "empty_reply"),
        (reply_with(content="thought\nSweet?A fig"), "thought_markers_dropped"),
        (reply_with(content=None, refusal="I cannot help with that."), "empty_reply"),
        (reply_with("sensitive", content="A f"), "endpoint_filtered"),
        (reply_with("content_filter: RECITATION"), "endpoint_filtered"),
    ],
)
def test_a_finished_reply_without_its_answer_fails_with_the_cause(
    serve: Serve, reply: tuple[int, str], reason: str
) -> None:
    usage = Usage()
    assert ask(serve(lambda *_: reply), usage) == [reason]
    assert usage.failed == 1


@pytest.mark.parametrize(
    "part",
    [
        THINKING_PART,  # Mistral
        {"type": "thinking", "thinking": "Sweet?", "signature": "x"},
        {"type": "reasoning", "summary": [{"type": "summary_text", "text": "Sweet?"}]},
    ],
)
def test_content_parts_are_split_into_thought_and_answer(serve: Serve, part: dict) -> None:
    content = [part, {"type": "text", "text": "A "}, {"type": "text", "text": "fig"}]
    server = serve(lambda *_: reply_with(content=content))
    assert ask(server, Usage()) == [ChatResponse(text="A fig", cut=False, reasoning="Sweet?")]


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("A fig<|im_end|>\n<|endoftext|>", "A fig"),
        ("A fig<end_of_turn>\n", "A fig"),
        ("A fig</s>", "A fig"),
        ("thought\n", "thought\n"),
        ("A <|begin_of_box|>fig<|end_of_box|>", "A fig"),
        ("A fig, not <s>a date</s>", "A fig, not <s>a date</s>"),
        ("<|im_end|> ends a turn.", "<|im_end|> ends a turn."),
    ],
)
def test_leftover_tokens_are_not_part_of_the_answer(serve: Serve, content: str, text: str) -> None:
    assert ask(serve(lambda *_: content), Usage()) == [ChatResponse(text=text, cut=False)]


def test_a_server_that_drops_thought_markers_is_asked_to_keep_them(serve: Serve) -> None:
    def script(_: int, body: dict[str, Any]) -> str:
        if body.get("skip_special_tokens", True):
            return "thought\nSweet?A fig"
        return "<unused94>thought\nSweet?<unused95>A fig<end_of_turn>"

    server = serve(script)
    replies = ask(server, Usage(), count=3)
    assert [without_thinking(reply.text) for reply in replies] == ["A fig"] * 3


def test_a_judge_is_asked_again_after_an_empty_reply(serve: Serve) -> None:
    replies = iter(["", "8", "no", ""])
    server = serve(lambda *_: next(replies))

    async def score(model: ChatModel) -> None:
        assert await model.ask_until_parsed([REQUEST] * 2, {"8": 0}.get, Usage()) == "8"
        with pytest.raises(ChatError, match="empty_reply"):
            await model.ask_until_parsed([REQUEST] * 2, {"8": 0}.get, Usage())

    model = open_endpoint("judge", EndpointConfig(**endpoint_tree(server.url)))
    run_each(score, [model], [model])


@pytest.mark.parametrize(
    "trouble",
    [
        (408, "slow"),
        (409, "locked"),
        (429, '{"error": {"message": "slow down"}}'),
        (500, "Internal Server Error"),
        (502, "<html>bad gateway</html>"),
        (200, "<html>hello</html>"),
        (200, '{"choices": []}'),
        (200, '{"choices": ["x"]}'),
        (200, '{"choices": [{"message": {"role": "assistant", "content": null}}]}'),
        (200, '{"error": {"code": 502, "message": "Provider returned error"}}'),
        (200, '{"choices": [{"message": {"content": "A f"}, "error": {"code": 502}}]}'),
        reply_with("network_error", content="A f"),
        (200, "[]"),
        (200, ""),
        60.0,
    ],
)
def test_a_transient_failure_is_retried(serve: Serve, trouble: Any) -> None:
    server = serve(lambda number, body: trouble if number == 0 else "A fig")
    usage = Usage()
    limit_s = 3 if isinstance(trouble, float) else 30
    assert ask(server, usage, timeout_s=limit_s) == [ChatResponse(text="A fig", cut=False)]
    assert (usage.requests, usage.retries, usage.failed) == (2, 1, 0)


def test_the_timeout_applies_despite_keepalive_bytes(
    serve: Serve,
) -> None:
    """Blanks keep the connection alive at some endpoints while a request waits in their queue."""
    server = serve(lambda number, body: ("drip", "") if number == 0 else "A fig")
    usage = Usage()
    assert ask(server, usage, timeout_s=3) == [ChatResponse(text="A fig", cut=False)]
    assert usage.retries == 1


def test_the_retry_after_header_is_respected(serve: Serve) -> None:
    server = serve(
        lambda number, body: (429, "busy", {"Retry-After": "17"}) if number == 0 else "A fig"
    )
    with mock.patch("anyio.sleep") as sleep:
        assert ask(server, Usage()) == [ChatResponse(text="A fig", cut=False)]
    sleep.assert_any_await(17)


def test_a_request_fails_after_exhausting_its_retries(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    server = serve(lambda *_: (500, "no"))
    usage = Usage()
    with caplog.at_level(logging.WARNING, "megadistill"):
        assert ask(server, usage, give_up_after=2) == ["endpoint_failed"]
    assert usage == Usage(requests=3, retries=2, failed=1)
    assert [record.message for record in caplog.records] == ["strong: status 500"] * 3


@pytest.mark.parametrize("status", [400, 422])
def test_a_rejected_request_is_not_retried(serve: Serve, status: int) -> None:
    server = serve(lambda *_: (status, '{"error": {"message": "unknown parameter"}}'))
    usage = Usage()
    assert ask(server, usage) == ["endpoint_refused"]
    assert (len(server.bodies), usage) == (1, Usage(requests=1, failed=1))


@pytest.mark.parametrize(
    ("status", "message"),
    [
        (400, "This model's maximum context length is 8192 tokens."),  # vLLM, OpenAI
        (400, "The decoder prompt (length 9000) is longer than the maximum model length of 8192."),
        (400, "The input (9000 tokens) is longer than the model's context length"),  # SGLang
        (400, "the request exceeds the available context size"),  # llama.cpp
        (413, ""),
    ],
)
def test_overlong_prompts_are_reported_as_such_and_never_end_the_work(
    serve: Serve, status: int, message: str
) -> None:
    server = serve(lambda *_: (status, message))
    usage = Usage()
    assert ask(server, usage, count=3, max_repeated_errors=2) == ["context_exceeded"] * 3
    assert usage.failed == 3


def test_a_cap_that_does_not_fit_the_context_is_left_to_the_server(serve: Serve) -> None:
    refusal = 400, "max_tokens=32768 cannot be greater than max_model_len=8192."
    server = serve(lambda _, body: refusal if "max_tokens" in body else "A fig")
    usage = Usage()
    assert ask(server, usage) == [ChatResponse(text="A fig", cut=False)]
    assert (usage.requests, usage.failed) == (2, 0)


def test_a_content_filtered_answer_counts_as_failed(serve: Serve) -> None:
    server = serve(lambda *_: (200, completion("", "content_filter")))
    usage = Usage()
    assert ask(server, usage) == ["endpoint_filtered"]
    assert (usage.requests, usage.failed) == (1, 1)


def test_consecutive_identical_rejections_abort_with_the_endpoint_message(serve: Serve) -> None:
    server = serve(lambda *_: (400, "unknown parameter: top_k"))
    expected = "models.strong: 8 .*400.*unknown parameter: top_k"
    with pytest.raises(ValueError, match=expected):
        ask(server, Usage(), count=20)
    server = serve(lambda number, body: "A fig" if number % 8 == 7 else (400, "too long"))
    found = ask(server, Usage(), count=32, concurrency=1)
    assert found.count("endpoint_refused") == 28
    with pytest.raises(ValueError, match=r"models.strong: 3 "):
        ask(server, Usage(), count=32, concurrency=1, max_repeated_errors=3)


@pytest.mark.parametrize("status", [401, 402, 403, 404])
def test_an_unusable_endpoint_aborts_immediately(serve: Serve, status: int) -> None:
    server = serve(lambda *_: (status, '{"error": {"message": "no such model"}}'))
    expected = rf"models.strong: the endpoint answered {status} \(.*no such model.*check base_url"
    with pytest.raises(ValueError, match=expected):
        ask(server, Usage())
    assert len(server.bodies) == 1


def test_an_unavailable_endpoint_aborts_with_its_error_message(serve: Serve) -> None:
    server = serve(lambda *_: (503, "down for repair"))
    expected = "models.strong: 4 .* 3 .*503: down for repair"
    with pytest.raises(ValueError, match=expected):
        ask(server, Usage(), count=6, give_up_after=4)
    server.stop()
    expected = "models.strong: 1 .* 3 .*ConnectError"
    with pytest.raises(ValueError, match=expected):
        ask(server, Usage(), give_up_after=1)


def test_in_flight_requests_are_bounded(serve: Serve) -> None:
    three_at_once = threading.Barrier(3)

    def slow(*_: Any) -> str:
        three_at_once.wait(20)
        time.sleep(0.02)  # in which a fourth could come
        return "A fig"

    server = serve(slow)
    assert len(ask(server, Usage(), count=12, concurrency=3)) == 12
    assert server.most_busy == 3


def test_the_number_of_live_coroutines_is_bounded() -> None:
    alive = most_alive = 0

    async def call(_: int) -> None:
        nonlocal alive, most_alive
        alive += 1
        most_alive = max(most_alive, alive)
        await asyncio.sleep(0)
        alive -= 1

    run_each(call, range(20), [], most=4)
    assert (alive, most_alive) == (0, 4)


def test_os_errors_propagate_unchanged() -> None:
    async def call(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="No space left"):
        run_each(call, range(3), [])


def test_an_unparsable_reply_is_retried(serve: Serve) -> None:
    replies = iter(["<think>7</think> I like it", "8", "no", "idea"])
    server = serve(lambda *_: next(replies))
    found: list[str] = []
    usage = Usage()

    async def score(model: ChatModel) -> None:
        requests = [
            ChatRequest(messages=REQUEST.messages, sampling=REQUEST.sampling, seed=seed)
            for seed in range(2)
        ]
        for _ in range(2):
            parse = {"8": 0}.get
            found.append(await model.ask_until_parsed(requests, parse, usage))

    model = open_endpoint("judge", EndpointConfig(**endpoint_tree(server.url)))
    run_each(score, [model], [model])
    assert found == ["8", "idea"]
    assert (usage.requests, usage.unparsable) == (4, 3)
    assert [body["seed"] for body in server.bodies] == [0, 1, 0, 1]


def test_thinking_blocks_are_stripped() -> None:
    assert without_thinking("<think>well</think>\n\nRest. ") == "Rest."
    assert without_thinking("Rest.") == "Rest."
    assert without_thinking("<think>one</think> <think>two</think> Rest.") == "Rest."


def test_an_unclosed_thinking_block_is_not_an_answer() -> None:
    assert without_thinking("<think>The answer is <score>1</score>") == ""
    assert without_thinking("<think>one</think> <think>two") == ""
    assert without_thinking("Rest. <think>but") == "Rest."
    assert without_thinking(open_thought("<|assistant|>\n<think>\n", "I wonder")) == ""
    assert without_thinking(open_thought("<|assistant|>\n<think>\n", "So.</think> Yes")) == "Yes"
    assert without_thinking(open_thought("<|assistant|>\n", "Yes")) == "Yes"


def test_the_api_key_comes_from_the_environment(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = serve(lambda *_: "A fig")
    with pytest.raises(ValueError, match="TEST_FUSION_KEY is not set"):
        ask(server, Usage(), api_key_env="TEST_FUSION_KEY")
    monkeypatch.setenv("TEST_FUSION_KEY", "secret")
    ask(server, Usage(), api_key_env="TEST_FUSION_KEY")
    assert server.headers[0]["authorization"] == "Bearer secret"
    model = open_endpoint("strong", EndpointConfig(base_url=server.url, model="m"))
    assert "none" not in repr(model)


@pytest.mark.parametrize("status", [200, 400, 401, 500])
def test_a_key_that_the_server_echoes_is_hidden(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, status: int
) -> None:
    monkeypatch.setenv("TEST_KEY", "sk-1234")
    server = serve(lambda *_: (status, "Incorrect API key provided: sk-1234"))
    with pytest.raises(ValueError, match=r"provided: \*\*\*"):
        ask(
            server, Usage(), api_key_env="TEST_KEY", tries=1, give_up_after=1, max_repeated_errors=1
        )
    assert "sk-1234" not in caplog.text


def reasoning_model(_: int, body: dict[str, Any]) -> Any:
    """Reject the fields that OpenAI's reasoning models do, in the form of its errors."""
    for name, kind in (("max_tokens", "parameter"), ("temperature", "value")):
        if name in body:
            return 400, json.dumps({"error": {"message": f"Unsupported {kind}: '{name}' ..."}})
    return "A fig"


def test_the_token_limit_is_renamed_for_a_model_that_rejects_max_tokens(serve: Serve) -> None:
    server = serve(reasoning_model)
    usage = Usage()
    found = ask(server, usage, count=12, concurrency=3, extra_body={"temperature": None})
    assert found == 12 * [ChatResponse(text="A fig", cut=False)]
    assert [body.get("max_completion_tokens") for body in server.bodies].count(9) == 12
    assert (usage.requests, usage.retries, usage.failed) == (15, 3, 0)


def test_a_rejected_sampling_setting_is_never_dropped_silently(serve: Serve) -> None:
    with pytest.raises(ValueError, match=r"temperature: null.*extra_body"):
        ask(serve(reasoning_model), Usage(), max_repeated_errors=1)


@pytest.mark.parametrize(
    ("extra", "limits"),
    [
        ({"max_tokens": None}, {}),
        ({"max_completion_tokens": 50}, {"max_completion_tokens": 50}),
        ({"max_tokens": None, "max_completion_tokens": 50}, {"max_completion_tokens": 50}),
    ],
)
def test_extra_body_removes_and_replaces_fields(serve: Serve, extra: dict, limits: dict) -> None:
    server = serve(reasoning_model)
    request = ChatRequest(messages=REQUEST.messages, sampling=SamplingParams(max_tokens=9, top_k=5))
    ask(
        server,
        Usage(),
        request,
        extra_body=dict.fromkeys(["temperature", "top_p", "top_k"]) | extra,
    )
    assert server.bodies == [{"model": "m", "messages": REQUEST.messages, **limits}]
