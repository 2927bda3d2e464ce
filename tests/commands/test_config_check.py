"""What `config check` tries out: reward functions, endpoints and the kinds of benchmarks."""

import json

import pytest
import yaml

from megadistill.commands.cli.check import problem_of
from tests.algorithms.test_rewards import task_tree
from tests.helpers.tiny import camopd_tree
from tests.inference.scripted import Endpoint, endpoint_tree
from tests.launch.test_campaign import run_cli


def write(tmp_path, tree):
    file = tmp_path / "config.yaml"
    file.write_text(yaml.safe_dump(tree))
    return str(file)


def rewarded(tmp_path, rewards, **columns):
    file = tmp_path / "rows.jsonl"
    rows = [{"prompt": "Why?"}, {"id": "full", "prompt": "Go on.", **columns}]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    data = {"pools": {"general": {"sources": [{"kind": "file", "path": str(file)}]}}}
    return write(tmp_path, task_tree({"rewards": rewards}, data=data))


def custom(name, **settings):
    return {"kind": "custom", "import_path": f"tests.trainer.rewards.examples:{name}", **settings}


@pytest.mark.integration
def test_each_reward_function_is_called_on_a_row(tmp_path):
    rewards = {
        "good": custom("id_parity"),
        "scalar": custom("echo"),
        "slow": custom("moody", timeout_s=0.5),
        "built_in": {"kind": "token_f1"},
    }
    file = rewarded(tmp_path, rewards, answer="hang", target=1, value=3)
    scalar, slow = problem_of(file, with_models=False).splitlines()[1:]
    assert all(text in scalar for text in ("task.rewards.scalar: ", "'full'", "returned 3"))
    assert all(text in slow for text in ("task.rewards.slow: ", "0.5 s"))


def test_a_built_in_reward_that_fails_on_its_columns_is_a_problem(tmp_path):
    pytest.importorskip("eval_framework")
    rewards = {"r": {"kind": "ifeval"}}
    file = rewarded(tmp_path, rewards, instruction_id_list=["no:such_rule"], kwargs=[{}])
    problem = problem_of(file, with_models=False)
    assert all(text in problem for text in ("task.rewards.r: ", "no:such_rule"))


def test_a_reward_whose_data_is_elsewhere_is_skipped_with_a_warning(tmp_path, caplog):
    file = rewarded(tmp_path, {"r": custom("echo")})
    (tmp_path / "rows.jsonl").unlink()
    assert problem_of(file, with_models=False) is None
    assert all(text in caplog.text for text in ("task.rewards.r: ", "rows.jsonl"))


@pytest.fixture
def server():
    endpoint = Endpoint(lambda number, body: "OK")
    yield endpoint
    endpoint.stop()


def evaluation(url="http://127.0.0.1:1/v1", benchmarks=None, **settings):
    systems = {"remote": endpoint_tree(url, **settings)}
    return {"name": "e", "systems": systems, "benchmarks": benchmarks or {"ifeval": {}}}


def test_an_endpoint_is_contacted_only_on_request(tmp_path, server, monkeypatch):
    monkeypatch.setenv("MOCK_KEY", "abc")
    tree = evaluation(server.url, api_key_env="MOCK_KEY", extra_body={"effort": "low"})
    file = write(tmp_path, tree)
    assert (run_cli("config", "check", file), server.bodies) == (0, [])
    assert run_cli("config", "check", "--endpoints", file) == 0
    ((body,), (headers,)) = server.bodies, server.headers
    assert (body["model"], body["effort"], body["max_tokens"]) == ("m", "low", 16)
    assert {name.lower(): value for name, value in headers.items()}["authorization"] == "Bearer abc"


@pytest.mark.parametrize("status", [200, 400, 401, 503])
def test_a_key_that_the_endpoint_echoes_is_hidden(tmp_path, server, monkeypatch, status):
    monkeypatch.setenv("MOCK_KEY", "sk-1234")
    server.script = lambda number, body: (status, "wrong key: sk-1234")
    file = write(tmp_path, evaluation(server.url, api_key_env="MOCK_KEY"))
    assert "wrong key: ***" in problem_of(file, with_models=False, with_endpoints=True)


@pytest.mark.parametrize(
    ("reply", "settings", "expected"),
    [
        ((401, "wrong key"), {}, "wrong key"),
        ((400, "no such field"), {"max_repeated_errors": 1}, "no such field"),
        ((503, "loading"), {}, "loading"),
        ((200, "<html>"), {}, "not a chat completion"),
        (5.0, {"timeout_s": 0.2}, "0.2 s"),
        ("OK", {"api_key_env": "UNSET_MOCK_KEY"}, "UNSET_MOCK_KEY"),
    ],
)
def test_an_endpoints_failure_is_reported_after_one_attempt(
    tmp_path, server, reply, settings, expected
):
    server.script = lambda number, body: reply
    file = write(tmp_path, evaluation(server.url, **settings))
    (line,) = problem_of(file, with_models=False, with_endpoints=True).splitlines()[1:]
    assert line.startswith("  systems.remote")
    assert expected in line
    assert len(server.bodies) <= 1


def test_a_teachers_endpoint_must_have_the_model_the_context_and_prompt_logprobs(tmp_path, server):
    card = {"id": "big", "max_model_len": 1 << 20}

    class Handler(server.RequestHandlerClass):
        def do_GET(self):  # noqa: N802 - the name that http.server calls
            self.send(200, json.dumps({"data": [card]}))

    server.RequestHandlerClass = Handler
    tree = camopd_tree()
    name = next(iter(tree["teachers"]))
    tree["teachers"][name]["endpoint"] = {"base_url": server.url, "model": "big"}
    file = write(tmp_path, tree)

    def problem():
        return problem_of(file, with_models=False, with_endpoints=True)

    assert f"teachers.{name}.endpoint: the reply has no prompt_logprobs" in problem()
    choice = {"index": 0, "prompt_logprobs": [None, {"5": {"logprob": -1.0}}]}
    server.script = lambda number, body: (200, json.dumps({"choices": [choice]}))
    assert problem() is None
    card["max_model_len"] = 8
    assert "8 tokens" in problem()
    card["id"] = "small"
    assert "endpoint.model: found 'big'" in problem()


@pytest.mark.parametrize(
    ("benchmarks", "key"),
    [({"mine": {"kind": "token-f1"}}, "benchmarks.mine"), ({"tokenf1": {}}, "tokenf1")],
)
@pytest.mark.parametrize("with_models", [False, True])
def test_a_misspelled_benchmark_names_the_valid_ones(tmp_path, benchmarks, key, with_models):
    problem = problem_of(
        write(tmp_path, evaluation(benchmarks=benchmarks)), with_models=with_models
    )
    assert all(text in problem for text in (f"{key}: found", "medqa", "mean token_f1?"))
