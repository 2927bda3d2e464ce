"""The built-in rewards and TRL's calling convention."""

import pytest
from pydantic import TypeAdapter

from megadistill.commands.api.checks import _record_checks
from megadistill.common.utils.extensions import extension_problems
from megadistill.config import ConfigError
from megadistill.config.data import PoolConfig
from megadistill.config.rewards import RewardConfig
from megadistill.data.sources import check_pool, read_pool
from megadistill.inference.rollout.pool.notes import note_of, prompt_of
from megadistill.inference.rollout.store import read_rollouts, write_rollouts
from megadistill.trainer.pools import read_pools
from megadistill.trainer.rewards.checks import check_rewards
from megadistill.trainer.rewards.functions import Response, load_reward
from tests.algorithms.test_rewards import task_tree
from tests.helpers.tiny import make_config, make_rollout, make_tokenizer

MESSAGES = ({"role": "user", "content": "Go on."},)


def reward_config(**settings):
    if "function" in settings:
        path = f"tests.trainer.rewards.examples:{settings.pop('function')}"
        settings |= {"kind": "custom", "import_path": path}
    return TypeAdapter(RewardConfig).validate_python(settings)


def score(config, text, **fields):
    return load_reward(config)(Response(messages=MESSAGES, text=text, **fields))


def records(**source):
    return list(read_pool(PoolConfig.model_validate({"sources": [source]}), columns=True))


@pytest.mark.parametrize(
    ("kind", "text", "answer", "expected"),
    [
        ("numeric", "<think>7?</think>It is 1,200.", "#### 1200", 1.0),
        ("numeric", "<think>It is 1200", "1200", 0.0),
        ("numeric", "12", None, None),
        ("exact_match", "Card arrival.", "card arrival", 1.0),
        ("token_f1", "red fox", "red hen", 0.5),
        ("choice", "Final answer: (B)", "B. Aorta", 1.0),
        ("choice", "Final answer: C", "Because.\n\nFinal answer: B. Aorta", 0.0),
        ("choice", "Final answer: B", "It depends on the patient.", None),
        ("math", r"So \boxed{0.5}.", r"\frac{1}{2}", 1.0),
        ("math", r"So \boxed{x^2+2x+1}.", r"Expand: $\boxed{(x+1)^2}$", 1.0),
        ("math", "The answer is 18.", "9 * 2 = 18, less 0.\n#### 18", 1.0),
        ("math", r"So \boxed{3}.", "4", 0.0),
        ("math", r"So \boxed{0.00001}.", "1e-05", 1.0),
        ("math", r"So \boxed{e-5}.", "1e-05", 0.0),
        ("math", r"So \boxed{1000}.", '["1,000"]', 1.0),
        ("math", r"So \boxed{0}.", '["1,000"]', 0.0),
        ("math", r"So \boxed{42}.", "[42]", 1.0),
        ("math", "No idea.", "4", 0.0),
        ("math", "4", None, None),
    ],
)
def test_a_built_in_reward_scores_or_declines(kind, text, answer, expected):
    assert score(reward_config(kind=kind), text, answer=answer).value == expected


def test_choice_accepts_the_text_of_a_rows_option():
    record = records(kind="packaged", name="medical")[0]
    options = record.columns["answer_options"]
    values = {
        score(
            reward_config(kind="choice"),
            f"Final answer: {text}",
            answer=record.answer,
            columns=record.columns,
        ).value: letter
        for letter, text in options.items()
    }
    assert f"Final answer: {values[1.0]}." in record.answer
    assert values.keys() == {0.0, 1.0}


def test_ifeval_checks_the_rows_instructions():
    columns = {"instruction_id_list": ["punctuation:no_comma"], "kwargs": '[{"keyword": null}]'}
    config = reward_config(kind="ifeval")
    assert [score(config, t, columns=columns).value for t in ("Yes.", "Yes, sir.")] == [1.0, 0.0]
    assert score(config, "Yes.").value is None


@pytest.mark.parametrize(("task", "kwargs"), [("chain_sum", {"max_digits": 1}), ("countdown", {})])
def test_reasoning_gym_uses_the_tasks_own_scorer(task, kwargs):
    reasoning_gym = pytest.importorskip("reasoning_gym")
    dataset = reasoning_gym.create_dataset(task, size=3, seed=5, **kwargs)
    record = records(kind="reasoning_gym", tasks=[task], size=3, seed=5, kwargs=kwargs)[2]
    assert record.question == dataset[2]["question"]
    config = reward_config(kind="reasoning_gym")
    tagged = f"Let me see. <answer>{record.answer}</answer>"
    assert score(config, tagged, columns=record.columns).value == 1.0
    wrong = dataset.score_answer("777", dataset[2])
    assert score(config, "777", columns=record.columns).value == wrong < 1


def test_a_generator_setting_that_the_task_lacks_is_reported():
    pytest.importorskip("reasoning_gym")
    with pytest.raises(ValueError, match=r"sources\[0\].kwargs.*digit"):
        records(kind="reasoning_gym", tasks=["chain_sum"], size=1, kwargs={"digit": 1})


def test_a_custom_function_is_called_as_in_trl():
    config = reward_config(function="everything", kwargs={"factor": 10})
    outcome = score(config, "a", token_ids=[4, 5], step=100, answer="abc")
    assert (outcome.value, outcome.metrics) == (123.0, {"turns": 1.0})
    solved = reward_config(function="solved")
    assert score(solved, "4", columns={"solution": "4", "level": 2}).value == 1.0
    assert score(solved, "4", columns={"level": 2}).value is None
    assert score(reward_config(function="awaited"), "a", columns={"level": 2}).value == 0.5


@pytest.mark.parametrize("value", [1.0, [], [1, 2], ["high"], [float("inf")], "7", {"7": 1}])
def test_a_result_that_is_not_one_number_per_completion_is_an_error(value):
    with pytest.raises(TypeError, match="one finite number"):
        score(reward_config(function="echo"), "a", columns={"value": value})


def test_nan_means_unscored():
    assert (
        score(reward_config(function="echo"), "", columns={"value": [float("nan")]}).value is None
    )


def run_config(tmp_path, reward):
    file = tmp_path / "rows.jsonl"
    file.write_text('{"prompt": "a b", "solution": "c c", "tests": [{"in": 1}], "secret": 1}\n')
    source = {"kind": "file", "path": str(file), "ignore": ["secret"]}
    data = {"heldout_fraction": 0, "pools": {"general": {"sources": [source]}}}
    return make_config(task_tree({"rewards": {"r": reward.model_dump()}}, data=data))


def test_a_rows_columns_reach_the_reward_through_the_engine_and_a_checkpoint(tmp_path):
    config = run_config(tmp_path, reward_config(function="solved"))
    pools = read_pools(config, make_tokenizer(["a b c"]))
    check_rewards(config, pools)
    (prompt,) = pools["general"].train
    assert prompt.columns == {"solution": "c c", "tests": [{"in": 1}]}
    rollout = make_rollout([-1.0], prompt=prompt)
    assert prompt_of(note_of(prompt), rollout.span.token_ids_N[:-1]) == prompt
    write_rollouts(tmp_path / "pending.parquet", [rollout])
    assert read_rollouts(tmp_path / "pending.parquet")[0].prompt == prompt


@pytest.mark.parametrize(
    ("reward", "missing"),
    [
        ({"function": "id_parity"}, "target"),
        ({"kind": "choice"}, "option"),
        ({"kind": "ifeval"}, "instruction_id_list"),
    ],
)
def test_a_field_that_no_row_has_is_reported_at_startup(tmp_path, reward, missing):
    config = run_config(tmp_path, reward_config(**reward))
    with pytest.raises(ConfigError, match=f"task.rewards.r: .*{missing}"):
        check_rewards(config, read_pools(config, make_tokenizer(["a b c"])))


def test_a_pool_without_answers_is_rejected_for_a_reward_that_needs_them():
    config = make_config(task_tree())
    with pytest.raises(ConfigError, match=r"task\.rewards\.correct: .*answers"):
        check_rewards(config, read_pools(config, make_tokenizer(["a"])))


@pytest.mark.parametrize(
    ("reward", "key"),
    [
        ({"function": "absent"}, "import_path"),
        (
            {"kind": "custom", "import_path": "tests.trainer.rewards.examples.py:solved"},
            "import_path",
        ),
        ({"function": "awaited", "kwargs": {"factor": 1}}, "kwargs"),
        ({"function": "solved", "kwargs": {"prompts": 1}}, "kwargs.prompts"),
    ],
)
def test_a_custom_function_is_checked_before_submission(tmp_path, reward, key):
    (problem,) = extension_problems(run_config(tmp_path, reward_config(**reward)))
    assert problem.startswith(f"algorithm.branches.task.rewards.r.{key}: ")


def test_the_columns_of_a_rewarded_pool_are_not_reported_as_unused(tmp_path, caplog):
    config = run_config(tmp_path, reward_config(function="solved"))
    for check in _record_checks(config):
        check()
    assert not caplog.text
    check_pool(config.data.pools["general"], "general")
    assert "'tests'" in caplog.text
