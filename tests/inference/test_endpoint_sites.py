"""Endpoints as users run them: with their own sampling defaults, and behind a site's proxy."""

import json
import socket
import urllib.request

import pytest

from megadistill.common.utils.endpoint_access import (
    bypasses_proxy,
    endpoint_access,
    proxy_exemption,
)
from megadistill.config.teachers import TeacherEndpointConfig
from megadistill.inference.chat import Usage
from megadistill.inference.requests import ChatRequest, ChatResponse, SamplingParams
from megadistill.inference.rollout.teachers.endpoint import TeacherEndpoint
from tests.inference.scripted import completion
from tests.inference.test_chat import REQUEST, ask

STANDARD_FIELDS = {"model", "messages", "temperature", "top_p", "max_tokens"}
PENALTIES = {"min_p": 0, "presence_penalty": 0, "frequency_penalty": 0}


def model_list(owner):
    return 200, json.dumps({"data": [{"id": "m", "owned_by": owner, "max_model_len": 99}]})


def further_fields(body):
    return {name: value for name, value in body.items() if name not in STANDARD_FIELDS}


@pytest.mark.parametrize(
    ("models", "expected"),
    [
        (model_list("vllm"), PENALTIES | {"top_k": -1, "repetition_penalty": 1}),
        (model_list("sglang"), PENALTIES | {"top_k": -1, "repetition_penalty": 1}),
        (model_list("llamacpp"), PENALTIES | {"top_k": 0, "repeat_penalty": 1}),
        (model_list("openai"), {}),
        ((404, "Not Found"), {}),
        ((200, "[]"), {}),
    ],
)
def test_a_known_server_is_told_to_turn_off_its_sampling_defaults(serve, models, expected):
    server = serve(lambda *_: "A fig")
    server.model_lists = [models, model_list("asked twice")]
    assert ask(server, Usage(), count=3) == [ChatResponse(text="A fig", cut=False)] * 3
    assert [further_fields(body) for body in server.bodies] == [expected] * 3
    assert len(server.model_lists) == 1


def test_the_users_sampling_settings_replace_the_neutral_ones(serve):
    server = serve(lambda *_: "A fig")
    server.model_lists = [model_list("vllm")]
    request = ChatRequest(messages=REQUEST.messages, sampling=SamplingParams(top_k=5))
    ask(server, Usage(), request, extra_body={"min_p": 0.1, "repetition_penalty": None})
    assert further_fields(server.bodies[0]) == PENALTIES | {"top_k": 5, "min_p": 0.1}


def test_a_reply_is_discarded_if_its_server_was_still_starting_when_it_was_identified(serve):
    server = serve(lambda _, body: "neutral" if "top_k" in body else "penalized")
    server.model_lists = [(503, "Loading model"), model_list("vllm")]
    assert ask(server, Usage()) == [ChatResponse(text="neutral", cut=False)]


@pytest.mark.parametrize("reason", ["abort", "error", "insufficient_system_resource"])
def test_an_aborted_reply_is_requested_again_and_never_kept(serve, reason):
    aborted = 200, completion("The answer is", reason)
    server = serve(lambda number, _: "The answer is 4" if number else aborted)
    assert ask(server, Usage()) == [ChatResponse(text="The answer is 4", cut=False)]
    assert ask(serve(lambda *_: aborted), Usage()) == ["endpoint_failed"]


def test_a_reply_that_vllm_stopped_in_a_loop_counts_as_truncated(serve):
    server = serve(lambda *_: (200, completion("no no no", "repetition")))
    assert ask(server, Usage()) == [ChatResponse(text="no no no", cut=True)]


@pytest.fixture
def proxy(serve, monkeypatch):
    """A site's proxy, which cannot reach the nodes."""
    server = serve(lambda *_: (503, "ERR_CONNECT_FAIL"))
    for name in ("http_proxy", "HTTP_PROXY"):
        monkeypatch.setenv(name, server.url.removesuffix("/v1"))
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.setenv(name, "10.0.0.0/8")
    return server


@pytest.fixture
def node_names(monkeypatch):
    """Make `node7` a name of this machine, and every other name unknown."""
    lookup = socket.getaddrinfo

    def resolve(host, *args, **kwargs):
        if host not in ("node7", b"node7", "127.0.0.1"):
            raise socket.gaierror("Name or service not known")
        return lookup("127.0.0.1", *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.mark.parametrize("host", ["127.0.0.1", "node7"])
@pytest.mark.usefixtures("node_names")
def test_judges_and_teachers_on_the_cluster_are_reached_without_the_proxy(serve, proxy, host):
    server = serve(lambda *_: "A fig")
    server.model_lists = [model_list("vllm")] * 2
    url = server.url.replace("127.0.0.1", host)
    assert ask(server, Usage(), base_url=url) == [ChatResponse(text="A fig", cut=False)]
    teacher = TeacherEndpoint("big", TeacherEndpointConfig(base_url=url, model="m", tries=1))
    assert teacher.max_model_len() == 99
    assert not proxy.bodies


@pytest.mark.usefixtures("node_names")
def test_a_host_that_only_the_proxy_knows_is_reached_through_it(proxy):
    proxy.script = lambda *_: "Forwarded"
    replies = ask(proxy, Usage(), base_url="http://gateway.invalid/v1")
    assert replies == [ChatResponse(text="Forwarded", cut=False)]
    assert not bypasses_proxy("https://node7/v1")


@pytest.mark.usefixtures("node_names", "proxy")
def test_a_server_on_the_cluster_that_is_still_starting_bypasses_the_proxy():
    with socket.socket() as unopened:
        unopened.bind(("127.0.0.1", 0))
        assert bypasses_proxy(f"http://node7:{unopened.getsockname()[1]}/v1")


@pytest.mark.usefixtures("proxy")
def test_another_program_is_exempted_from_the_proxy_for_a_served_model():
    variables = proxy_exemption("http://127.0.0.1:8000/v1", {"NO_PROXY": "intranet"})
    for host in ("127.0.0.1", "intranet"):
        assert urllib.request.proxy_bypass_environment(host, {"no": variables["no_proxy"]})


def test_a_missing_certificate_file_matters_only_for_https(serve, monkeypatch, tmp_path):
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca-bundle.crt"))
    assert ask(serve(lambda *_: "A fig"), Usage()) == [ChatResponse(text="A fig", cut=False)]
    with pytest.raises(ValueError, match=r"SSL_CERT_FILE.*ca-bundle\.crt"):
        endpoint_access("https://127.0.0.1/v1")
