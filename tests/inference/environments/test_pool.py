"""Episodes in real worker processes: TRL's convention, limits, faults and determinism."""

import errno
import random
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing, suppress

import numpy as np
import psutil
import pytest

from megadistill.config.environments import EnvironmentConfig
from megadistill.data.records import Record
from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.inference.environments.checks import check_environment
from megadistill.inference.environments.pool import EnvironmentPool
from megadistill.inference.environments.protocol import EpisodeResult, Reply
from megadistill.launch.runtime.processes import SHIELDED
from tests.inference.environments import user_code

pytestmark = pytest.mark.integration

CODE = user_code.__name__
EXAMPLES = "megadistill.environments.examples"
PROMPT = [{"role": "user", "content": "Go."}]


def make_pool(**settings):
    return closing(EnvironmentPool(EnvironmentConfig(**settings), "env"))


@pytest.fixture(scope="module")
def functions():
    tools = [f"{CODE}:misbehave", f"{CODE}:convert", f"{EXAMPLES}:multiply"]
    with make_pool(tools=tools, timeout_s=1.5, max_output_chars=60, max_calls_per_turn=2) as pool:
        yield pool


@pytest.fixture(scope="module")
def classes():
    settings = {"reward_functions": {f"{CODE}:bonus": 0.5}, "timeout_s": 1.5, "max_turns": 4}
    with make_pool(import_path=f"{CODE}:ENVIRONMENTS", **settings) as pool:
        yield pool


def start(pool, environment=None, seed=0, **columns):
    return pool.start(PROMPT, {"environment": environment, **columns}, seed)


def content(future):
    return future.result(120).messages[-1]["content"]


def call(episode, name, **arguments):
    return content(episode.send("", [ToolCall(name, arguments)]))


def assert_ends(process):
    deadline = time.monotonic() + 30
    with suppress(psutil.NoSuchProcess):
        while process.status() != psutil.STATUS_ZOMBIE:
            assert time.monotonic() < deadline
            time.sleep(0.05)


def test_tools_have_the_definitions_that_transformers_gives_them(functions):
    from transformers.utils import get_json_schema

    opening = start(functions).opening.result()
    assert opening.messages == tuple(PROMPT)
    assert repr(opening.tools[1]) == repr(get_json_schema(user_code.convert))


def test_calls_are_answered_in_order_until_a_turn_has_none(functions):
    episode = start(functions)
    product = ToolCall("multiply", {"a": 3, "b": 4})
    calls = [ToolCall("convert", {"value": 2, "unit": "km", "note": None}), product, product]
    first, second, third = episode.send("", calls).result().messages
    assert first == {"role": "tool", "name": "convert", "content": "2000"}
    assert second["content"] == "12"
    assert "at most 2" in third["content"]
    assert episode.send("It is 12.").result() == Reply(end="done")
    assert episode.finish().result() == EpisodeResult(num_calls=3, num_errors=1)


@pytest.mark.parametrize(
    ("name", "arguments", "expected"),
    [
        ("add", {"a": 1, "b": 2}, "add not found"),
        ("multiply", '{"a": ', "malformed"),
        ("multiply", {"a": 1}, "Missing argument b"),
        ("multiply", {"a": 1, "b": 2, "c": 3}, "argument c"),
        ("multiply", {"a": "1+1", "b": 2}, "a must be of type integer"),
        ("convert", {"value": 1, "unit": "mi"}, "km, m"),
        ("convert", {"value": -1}, "1.5 s"),
        ("misbehave", {"how": "raise"}, "{'error': 'division by zero'}"),
        ("misbehave", {"how": "exit"}, "bye"),
        ("misbehave", {"how": "input"}, "EOF"),
        ("misbehave", {"how": "image"}, "image"),
        ("misbehave", {"how": "hang_for_good"}, "1.5 s"),
        ("misbehave", {"how": "crash"}, "code -9"),
    ],
)
def test_an_error_goes_back_to_the_model(functions, name, arguments, expected):
    episode = start(functions)
    assert expected in content(episode.send("", [ToolCall(name, arguments)]))
    assert call(episode, "convert", value=5) == "5"
    assert episode.finish().result() == EpisodeResult(num_calls=2, num_errors=1)


def test_results_become_text_of_limited_length(functions):
    episode = start(functions)
    results = {"fork": "True", "surrogate": "a?", "blocks": "ab", "list": "[{'type': 'fruit'}]"}
    assert {how: call(episode, "misbehave", how=how) for how in results} == results
    assert call(episode, "misbehave", how="long").startswith("y" * 60 + "\n[999940 ")


def test_a_tool_gets_an_integer_for_a_whole_float_and_is_not_blamed_for_invalid_calls(functions):
    episode = start(functions)
    assert call(episode, "multiply", a=3.0, b=4) == "12"
    assert "integer" in call(episode, "multiply", a=3.5, b=4)
    assert episode.finish().result().tool_outcomes == {"multiply": [None]}


def test_reward_functions_get_whole_lists_but_no_reply_that_the_model_did_not_see():
    settings = {"reward_functions": {f"{CODE}:count_rows": 1}, "max_turns": 3}
    with make_pool(tools=[f"{CODE}:misbehave"], max_output_chars=20, **settings) as pool:
        for num_turns, num_rows in [(1, 0), (2, 8), (3, 16)]:
            episode = start(pool)
            for _ in range(num_turns):
                episode.send("", [ToolCall("misbehave", {"how": "rows"})] * 2)
            result = episode.finish().result()
            assert (result.reward, result.error) == (num_rows, None)


def test_a_class_follows_the_convention_of_trl(classes, tmp_path):
    episode = start(classes, "counter", bonus=10, farewell=str(tmp_path / "closed"))
    assert content(episode.opening) == "Go. Reset 1 with ['bonus', 'farewell', 'prompt']."
    tools = episode.opening.result().tools
    assert [tool["function"]["name"] for tool in tools] == ["misbehave", "step"]
    assert call(episode, "step", text="abc") == "3"
    assert episode.send("Done.").result().end == "done"
    assert episode.finish([7, 8]).result().reward == 3 + 0.5 * (3 * 10 + 2)
    assert (tmp_path / "closed").exists()
    assert "Reset 1" in content(start(classes, "counter").opening)


@pytest.mark.parametrize("name", ["reset", "get_reward", "_fail_in", "__init__", "unreadable"])
def test_only_declared_tools_can_be_called(classes, name):
    assert "not found" in call(start(classes, "counter"), name)


def test_state_survives_a_timeout_and_the_last_turn_counts(classes):
    episode = start(classes, "counter")
    assert call(episode, "step", text="a") == "1"
    assert "1.5 s" in call(episode, "misbehave", how="hang")
    assert call(episode, "step", text="a") == "2"
    assert episode.send("", [ToolCall("step", {"text": "a"})]).result() == Reply(end="max_turns")
    assert episode.finish().result() == EpisodeResult(reward=3, num_calls=4, num_errors=1)


@pytest.mark.parametrize(
    ("row", "how", "end", "expected"),
    [
        ({"environment": "chess"}, "pid", "error", "'chess'"),
        ({"environment": "counter", "reset": "raise"}, "pid", "error", "user_code.py, line"),
        ({"environment": "counter"}, "crash", "error", "misbehave crashed"),
        ({"environment": "counter", "reward": "crash"}, "pid", None, "reward crashed"),
        ({"environment": "counter", "value": "high"}, "pid", None, "'high'"),
        ({"environment": "dice"}, "raise", "error", "step raised ZeroDivisionError"),
        ({"environment": "dice"}, "pid", "error", "text or None"),
    ],
)
def test_a_failed_episode_is_unscored_and_harms_no_other(classes, row, how, end, expected):
    other = start(classes, "counter")
    call(other, "step", text="ab")
    episode = start(classes, **row)
    assert episode.send(how, [ToolCall("misbehave", {"how": how})]).result().end == end
    result = episode.finish().result()
    assert result.reward is None
    assert expected in result.error
    assert other.finish().result().reward == 2


def test_interleaved_and_retried_episodes_draw_from_their_own_seeds(classes, tmp_path):
    seeds = [1, 2, 1]
    episodes = [start(classes, "dice", seed, flaky=str(tmp_path / "tried")) for seed in seeds]
    replies = [[episode.send("again") for episode in episodes] for _ in range(2)]
    for seed, episode, *turns in zip(seeds, episodes, *replies, strict=True):
        draw = random.Random(seed).random
        number = np.random.RandomState(seed).randint(1000)
        assert content(episode.opening) == f"Go. {seed} {number} {draw()}"
        assert episode.opening.result().tools == ()
        for turn in turns:
            assert turn.result().messages == ({"role": "user", "content": str(draw())},)
        assert episode.send("stop").result().end == "done"


def test_hundreds_of_calls_wait_at_once_and_printing_is_limited(tmp_path, capfd):
    meeting = ToolCall("meet", {"file": str(tmp_path / "calls"), "count": 200})
    with make_pool(tools=[f"{CODE}:meet", f"{CODE}:misbehave"], timeout_s=100) as pool:
        replies = [start(pool).send("", [meeting]) for _ in range(200)]
        assert {content(reply) for reply in replies} == {"met"}
        assert call(start(pool), "misbehave", how="print") == str(2**22)
        hanging = start(pool).send("", [ToolCall("misbehave", {"how": "hang"})])
    assert hanging.cancelled()
    printed = capfd.readouterr()
    assert printed.out == ""
    assert 2**20 <= len(printed.err) < 2**21


def test_a_queued_episode_can_reuse_an_instance():
    with make_pool(import_path=f"{CODE}:Counter", max_concurrent=1, reuse_instances=True) as pool:
        first, aborted, second = (start(pool) for _ in range(3))
        aborted.abort()
        assert call(first, "step", text="a") == "1"
        assert not second.opening.done()
        first.finish()
        assert "Reset 2" in content(second.opening)
        assert aborted.opening.cancelled()


def test_an_episode_takes_only_its_own_daemons_with_it(functions):
    episodes = [start(functions), start(functions)]
    daemons = [psutil.Process(int(call(one, "misbehave", how="daemon"))) for one in episodes]
    episodes[0].send("", [ToolCall("misbehave", {"how": "hang_for_good"})])
    episodes[0].abort()
    assert_ends(daemons[0])
    assert daemons[1].status() == psutil.STATUS_SLEEPING
    episodes[1].finish()
    assert_ends(daemons[1])


@pytest.mark.parametrize("ancestor", [0, 1], ids=["fork server", "supervisor"])
def test_a_killed_helper_process_is_replaced(functions, ancestor):
    worker = psutil.Process(int(call(start(functions), "misbehave", how="pid")))
    helper = worker.parents()[ancestor]
    assert "megadistill.inference.environments.supervisor" in helper.cmdline()
    helper.kill()
    assert_ends(helper)
    assert call(start(functions), "multiply", a=2, b=3) == "6"
    assert_ends(worker)


def test_a_worker_survives_preemption_and_can_terminate_its_own_children():
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, SHIELDED)  # As in an engine.
    try:
        opened = make_pool(import_path=f"{CODE}:Counter")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    with opened as pool:
        episode = start(pool)
        worker = psutil.Process(int(call(episode, "misbehave", how="pid")))
        for process in (worker, *worker.parents()[:2]):
            assert "megadistill.inference.environments.supervisor" in process.cmdline()
            process.terminate()
        assert call(episode, "misbehave", how="terminate") == "(-15, -15)"
        assert episode.finish().result() == EpisodeResult(reward=0, num_calls=2)


def test_an_episode_waits_while_other_engines_have_many_sockets_in_transit(functions, monkeypatch):
    functions.wait_until_ready()
    errors = [OSError(errno.ETOOMANYREFS, "Too many references")] * 4
    send = socket.send_fds

    def send_fds(*arguments):
        if errors:
            raise errors.pop()
        return send(*arguments)

    monkeypatch.setattr(socket, "send_fds", send_fds)
    assert start(functions).opening.result().error is None


def test_no_process_outlives_a_killed_engine():
    script = f"""
from megadistill.inference.environments.pool import EnvironmentConfig, EnvironmentPool
episode = EnvironmentPool(EnvironmentConfig(import_path="{CODE}:Dice"), "env").start({PROMPT}, {{}}, 0)
episode.send("daemon").result()
print(flush=True)
input()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], **pipes) as engine:
        engine.stdout.readline()
        descendants = psutil.Process(engine.pid).children(recursive=True)
        engine.kill()
    assert len(descendants) >= 4
    for process in descendants:
        assert_ends(process)


def test_a_module_that_starts_a_thread_is_imported_by_each_worker(tmp_path, monkeypatch):
    (tmp_path / "threaded.py").write_text("""
from concurrent.futures import ThreadPoolExecutor
executor = ThreadPoolExecutor(1)
executor.submit(int).result()
class Game:
    def reset(self):
        return executor.submit(str, 5).result(10)
""")
    monkeypatch.chdir(tmp_path)
    with make_pool(import_path="threaded:Game") as pool:
        assert content(start(pool).opening) == "Go.5"


@pytest.mark.parametrize(
    ("statement", "is_imported_again"),
    [
        ("libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.pause, None)", True),
        ("import pyarrow", False),
    ],
)
def test_native_threads_count_unless_a_fork_works_without_them(
    tmp_path, monkeypatch, statement, is_imported_again
):
    (tmp_path / "native.py").write_text(f"""
import ctypes, os
libc = ctypes.CDLL(None)
{statement}
importer = os.getpid()
class Game:
    def reset(self):
        return str(importer == os.getpid())
""")
    monkeypatch.chdir(tmp_path)
    with make_pool(import_path="native:Game") as pool:
        assert content(start(pool).opening) == f"Go.{is_imported_again}"


def test_episodes_do_not_share_a_program_that_the_module_starts(tmp_path, monkeypatch):
    (tmp_path / "piped.py").write_text("""
from subprocess import PIPE, Popen
echo = Popen(["cat"], stdin=PIPE, stdout=PIPE, bufsize=0)
class Game:
    def reset(self, letter):
        echo.stdin.write(letter.encode())
    def step(self, text):
        return echo.stdout.read(1).decode()
""")
    monkeypatch.chdir(tmp_path)
    with make_pool(import_path="piped:Game") as pool:
        start(pool, letter="a").opening.result()
        assert content(start(pool, letter="b").send("")) == "b"


@pytest.mark.parametrize(("cell", "seed"), [("8", "8"), ("", "5")])
def test_a_row_of_a_spreadsheet_reaches_reset(classes, cell, seed):
    episode = classes.start(PROMPT, {"Environment": "dice ", "Seed": cell}, 5)
    assert content(episode.opening).split()[:2] == ["Go.", seed]


def test_the_example_game_gives_hints_and_a_reward():
    with make_pool(import_path=f"{EXAMPLES}:GuessNumber", kwargs={"highest": 20}) as pool:
        won, lost = (start(pool, secret=7) for _ in range(2))
        assert "1 to 20" in content(won.opening)
        assert "higher" in content(won.send("From 1 to 20, I say 5."))
        assert won.send("7").result().end == "done"
        assert "lower" in content(lost.send("10"))
        assert [episode.finish().result().reward for episode in (won, lost)] == [1, 0.25]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"tools": [f"{EXAMPLES}:multipy"]}, r"env.tools\[0\]: .*'multiply'"),
        ({"import_path": f"{CODE}:Dice", "kwargs": {"sides": 6}}, "env.kwargs: .*sides"),
        ({"import_path": f"{EXAMPLES}:games"}, "env.import_path: .*reset"),
        ({"import_path": f"{CODE}:Undocumented"}, "env.import_path: .*'step'.*text: str"),
        ({"import_path": f"{EXAMPLES}:GuessNumber"}, "env: .*'row-1'.*reset.*'seven'"),
    ],
)
def test_the_check_names_the_key_and_the_problem(settings, expected):
    record = Record(id="row-1", prompt="Go.", columns={"secret": "seven"})
    with pytest.raises(ValueError, match=expected):
        check_environment(EnvironmentConfig(**settings), "env", record)


def test_the_check_warns_of_a_task_that_the_seed_does_not_determine(caplog):
    config = EnvironmentConfig(import_path=f"{CODE}:Unseeded")
    check_environment(config, "env", Record(id="row-1", prompt="Go."))
    assert "different prompts for row 'row-1'" in caplog.text
