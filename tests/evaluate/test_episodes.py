"""The environment benchmark, with real workers, a scripted engine and a scripted endpoint."""

import json
import re
from concurrent.futures import Future

import pytest

from megadistill.config import ConfigError, EvaluateConfig, parse
from megadistill.config.environments import EnvironmentConfig
from megadistill.data.pools import make_pools
from megadistill.evaluate import compare, inputs, requirements
from megadistill.evaluate.benchmarks import read_items
from megadistill.evaluate.episodes import local
from megadistill.evaluate.episodes.identity import environment_hash
from megadistill.inference.requests import BatchRequest, SamplingParams
from tests.evaluate.test_evaluation import World
from tests.evaluate.test_tool_calls import completion, served, tree, write
from tests.helpers.chat_templates import chat_tokenizer, make_chat_tokenizer
from tests.inference import scripted
from tests.inference.scripted import Endpoint, ScriptedEngine, endpoint_tree, use_engines

BANK = '''
from pathlib import Path

class Bank:
    def reset(self, balance, **row):
        self.balance = balance
        return f" Balance: {balance}"

    def deposit(self, amount: int) -> int:
        """Add money.

        Args:
            amount: How much.
        """
        self.balance += amount
        return self.balance

    def get_reward(self):
        if self.balance > 0 and Path("outage").exists():
            raise OSError("the ledger is down")
        return self.balance
'''
EXAMPLES = "megadistill.environments.examples"
GUESS = {"import_path": f"{EXAMPLES}:GuessNumber"}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """A function that sets up an evaluation of a local model and an endpoint."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(compare, "draw", lambda table, file: file)
    endpoint = Endpoint(None)

    def start(reply, script, rows, **settings):
        engine = ScriptedEngine(chat_tokenizer("qwen3"), reply)
        use_engines(monkeypatch, lambda settings: engine)
        endpoint.script = script
        systems = {"local": served(tmp_path, "qwen3"), "remote": endpoint_tree(endpoint.url)}
        game = {"kind": "environment", "path": str(write(tmp_path, rows)), **settings}
        return World(tmp_path, {}, tree(tmp_path, systems, game=game)), engine, endpoint

    yield start
    endpoint.stop()


@pytest.mark.integration
def test_local_models_and_endpoints_earn_the_reward_and_retry_only_what_failed(tmp_path, start):
    """Each model makes a malformed call, deposits 5, and answers."""
    attempts = ["{", '{"amount": 5}']

    def reply(prompt):
        if (turn := prompt.count("<tool_response>")) == 2:
            return "Done.<|im_end|>"
        call = f'<tool_call>{{"name":"deposit","arguments":{attempts[turn]}}}</tool_call>'
        return f"<think>hm</think>{call}<|im_end|>"

    def script(number, body):
        if (turn := len(body["messages"]) // 2) == 2:
            return "Done."
        return completion(None, {"name": "deposit", "arguments": attempts[turn]})

    (tmp_path / "bank.py").write_text(BANK)
    (tmp_path / "outage").touch()
    rows = [{"prompt": "Save.", "balance": balance} for balance in (-30, 10)]
    world, engine, endpoint = start(reply, script, rows, environment={"import_path": "bank:Bank"})
    assert world.run().count("1 environment failed") == 2
    assert "the ledger is down" in world.results("local", "game")[1]["error"]

    (tmp_path / "outage").unlink()
    table = world.run()
    assert len(engine.prompts) == len(endpoint.bodies) == 9
    assert table.count("-5.000 [") == 2
    assert "Mean rewards" in table
    for system in ("local", "remote"):
        first, second = world.results(system, "game")
        assert (first["value"], second["value"]) == (-25, 15)
        counts = {"turns": 3, "tool_calls": 2, "tool_errors": 1, "reached_max_turns": 0}
        assert json.loads(second["details"]) == counts
        question, _, _, call, result, answer = json.loads(second["messages"])
        texts = [turn["content"] for turn in (question, result, answer)]
        assert texts == ["Save. Balance: 10", "15", "Done."]
        assert call["tool_calls"][0]["function"]["arguments"] == {"amount": 5}
    *_, before, last = engine.prompts
    assert last.startswith(before + reply(before))
    _, malformed, error, *_ = endpoint.bodies[-1]["messages"]
    assert malformed["tool_calls"][0]["function"]["arguments"] == "{}"
    assert malformed["tool_calls"][0]["id"] == error["tool_call_id"]

    (tmp_path / "bank.py").write_text(BANK.replace("+= amount", "+= 3 * amount"))
    assert world.run().count("**5.000 [") == 2
    assert len(engine.prompts) == len(endpoint.bodies) == 15


@pytest.mark.integration
def test_an_empty_turn_keeps_the_reward_and_only_a_silent_episode_is_retried(tmp_path, start):
    def script(number, body):
        if "Balance: 10" in str(body) and len(body["messages"]) == 1:
            return completion(None, {"name": "deposit", "arguments": '{"amount": 5}'})
        return ""

    (tmp_path / "bank.py").write_text(BANK)
    rows = [{"prompt": "Save.", "balance": balance} for balance in (-30, 10)]
    environment = {"import_path": "bank:Bank"}
    world, _, endpoint = start(lambda _: "Done.<|im_end|>", script, rows, environment=environment)
    for _ in range(2):
        world.run(max_missing_fraction=0.5)
    scores = [(row["value"], row["weight"], row["hole"]) for row in world.results("remote", "game")]
    assert scores == [(-30, 1, "empty_reply"), (15, 1, None)]
    assert len(endpoint.bodies) == 3 + 1


@pytest.mark.integration
def test_an_episode_that_reaches_a_length_limit_keeps_its_reward(start):
    def script(number, body):
        if len(body["messages"][0]["content"]) > 9000:
            return 400, json.dumps({"error": {"message": "maximum context length is 8192 tokens"}})
        prompt_tokens = 48 * len(body["messages"])
        return 200, scripted.completion("3 3", "length", prompt_tokens, body["max_tokens"])

    rows = [{"prompt": prompt, "secret": 6} for prompt in ("Play.", "?" * 9000)]
    settings = {"environment": GUESS | {"max_turn_tokens": 3}, "max_tokens": 100}
    world, engine, endpoint = start(lambda prompt: "3 3 6", script, rows, **settings)
    assert "Truncated episodes ended at `max_tokens` or `max_turn_tokens`." in world.run()
    for system, reason in (("local", "prompt_too_long"), ("remote", "context_exceeded")):
        played, too_long = world.results(system, "game")
        assert (played["value"], played["finish_reason"]) == (0.25, "length")
        assert played["extracted"] == "length"
        _, first, *_, last = json.loads(played["messages"])
        assert (first["content"], last["role"]) == ("3 3", "assistant")
        assert too_long["hole"] == reason
    assert "3 3<|im_end|>\n<|im_start|>user\nMy number is higher" in engine.prompts[-1]
    assert [body["max_tokens"] for body in endpoint.bodies if "Play." in str(body)] == [3, 3, 1]


@pytest.mark.integration
def test_a_reply_that_the_template_rejects_costs_only_its_own_episode(start, monkeypatch):
    tokenizer = make_chat_tokenizer("qwen3")
    check = "{% if 'higher' in messages[-1].content %}{{ raise_exception('no') }}{% endif %}"
    tokenizer.chat_template = check + tokenizer.chat_template
    monkeypatch.setattr(local, "load_tokenizer", lambda path: tokenizer)
    rows = [{"prompt": "Play.", "secret": secret} for secret in (6, 3)]
    world, _, _ = start(lambda prompt: "3", lambda number, body: "3", rows, environment=GUESS)
    world.run()
    rejected, won = world.results("local", "game")
    assert (rejected["hole"], won["value"]) == ("unreadable", 1)


def test_a_waiting_episode_does_not_hold_up_the_others():
    slow_tool = Future()
    played = []

    def game(number):
        if number == 0:
            yield slow_tool
        for _ in range(2):
            response = yield BatchRequest(key=number, token_ids=[0], seed=0)
            played.append(response.key)
        if number == 2:
            slow_tool.set_result(None)

    engine = ScriptedEngine(chat_tokenizer("qwen3"), lambda prompt: "a")
    local.Scheduler(map(game, range(3))).run(engine, SamplingParams(), max_open=2)
    assert played == [1, 1, 2, 2, 0, 0]


def test_the_hash_covers_the_settings_and_the_imported_modules(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "arcade").mkdir()
    sources = {
        "arcade/__init__.py": "from .game import Game",
        "arcade/game.py": "import json\ndef Game():\n    from . import rules",
        "arcade/rules.py": "import arcade_scores, arcade.game",
        "arcade_scores.py": "raise SystemExit",
        "arcade/unused.py": "",
    }
    for name, text in sources.items():
        (tmp_path / name).write_text(text)

    def current(**settings):
        return environment_hash(EnvironmentConfig(import_path="arcade:Game", **settings))

    assert current(max_concurrent=1) == current() != current(kwargs={"level": 2})
    for name, text in sources.items():
        before = current()
        (tmp_path / name).write_text(f"{text}\nEDITED = True")
        assert (current() == before) == ("unused" in name)


def test_the_hash_of_an_installed_environment_leaves_out_other_libraries(tmp_path, monkeypatch):
    site = tmp_path / "site-packages"
    site.mkdir()
    (site / "installed_game.py").write_text("import library")
    monkeypatch.syspath_prepend(site)
    config = EnvironmentConfig(import_path="installed_game:Game")
    before = environment_hash(config)
    (site / "library.py").write_text("VERSION = 2")
    assert environment_hash(config) == before
    (site / "installed_game.py").write_text("VERSION = 2")
    assert environment_hash(config) != before


@pytest.mark.parametrize("has_reset", [True, False])
def test_a_pool_gives_the_rows_that_training_holds_out_with_their_fields(tmp_path, has_reset):
    file = write(tmp_path, [{"prompt": f"Play {n // 2}.", "secret": n} for n in range(12)])
    data = {"pools": {"p": {"sources": [{"kind": "file", "path": str(file)}]}}}
    game = {"pool": "p", "environment": GUESS if has_reset else {"tools": [f"{EXAMPLES}:add"]}}
    base = tree(tmp_path, {"mine": served(tmp_path, "qwen3")}, environment=game)
    config = parse(EvaluateConfig, base | {"data": data | {"heldout_fraction": 0.4}})
    items = read_items("environment", str(inputs.records_file(config, "environment", tmp_path)))
    columns = {"with_columns": ["p"], "split_by_columns": ["p"] if has_reset else []}
    pool = make_pools(config.data, chat_tokenizer("qwen3"), 0, ["p"], **columns)["p"]
    assert 0 < len(pool.heldout) < 12
    assert [item.reference for item in items] == [prompt.columns for prompt in pool.heldout]
    if has_reset:  # A held-out metric would split the pool by its prompts alone.
        signals = {"nll": {"kind": "nll", "pool": "p"}}
        with pytest.raises(ConfigError, match=r"heldout_metrics\.nll\.pool: found 'p'"):
            parse(EvaluateConfig, base | {"data": data, "heldout_metrics": signals})


@pytest.mark.parametrize(
    ("game", "key"),
    [
        ({"kind": "environment", "path": "rows.jsonl"}, "environment"),
        ({"kind": "d_acc", "environment": GUESS}, "environment"),
        ({"kind": "environment", "environment": GUESS}, "path"),
    ],
)
def test_an_incomplete_entry_is_rejected(tmp_path, game, key):
    with pytest.raises(ConfigError, match=re.escape(f"benchmarks.game.{key}:")):
        parse(EvaluateConfig, tree(tmp_path, {"mine": {"kind": "serve", "path": "m"}}, game=game))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("environment", "problem"),
    [({}, "game.environment: .*get_reward"), (GUESS, "systems.mine: .*tool definitions")],
)
def test_what_cannot_be_played_or_scored_is_rejected_at_once(tmp_path, environment, problem):
    game = {
        "kind": "environment",
        "source": {"kind": "custom", "import_path": f"{EXAMPLES}:games"},
        "environment": environment | {"tools": [f"{EXAMPLES}:add"]},
    }
    config = parse(EvaluateConfig, tree(tmp_path, {"mine": served(tmp_path, "gemma")}, game=game))
    with pytest.raises(ValueError, match=problem):
        requirements.check(config)
