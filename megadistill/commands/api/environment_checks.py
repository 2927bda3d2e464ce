"""Checks before submission that a run's environments load, and that its student can play them."""

from dataclasses import replace

from megadistill.common.utils.extensions import is_importable
from megadistill.common.utils.reward_convention import named_parameters
from megadistill.config import RunConfig
from megadistill.config.rewards import CustomReward
from megadistill.data.records import Record
from megadistill.data.tokens.tokenizer import chat_options, generation_ids
from megadistill.inference.call_format import with_tools_in_turns
from megadistill.inference.environments.checks import check_environment
from megadistill.inference.environments.protocol import Description
from megadistill.inference.environments.trajectory import TurnFormat
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.rewards.functions import load_custom
from megadistill.trainer.rewards.rewarder import reward_key
from megadistill.trainer.rewards.trial import example_record


def check_branch(config: RunConfig, name: str, *, models: bool) -> None:
    """Try a branch's environment on a row of its pool and, with `models`, on the chat template.

    Raises `ValueError`. Data and models that cannot be read are left to their own checks.
    """
    algorithm = config.algorithm
    branch = algorithm.all_branches()[name]
    key = algorithm.environment_key(name)
    try:
        record = example_record(config.data.pools[branch.pool], branch.pool)
    except ValueError, ImportError:
        record = None
    description = check_environment(algorithm.environments[name], key, record)
    _check_job_path(config, name)
    for label, reward in branch.rewards.items():
        if reward.kind == "environment" and not description.has_reward:
            raise ValueError(
                f"{reward_key(name, label)}.kind: found environment, but the "
                f"environment gives no reward. Define `get_reward`, or set {key}.reward_functions."
            )
        if isinstance(reward, CustomReward) and _reads_instances(reward):
            raise ValueError(
                f"{reward_key(name, label)}.import_path: {reward.import_path} takes "
                "`environments`, which exist only during an episode. Move it to "
                "environment.reward_functions, and set this reward's kind to environment."
            )
    if models:
        _check_template(config, key, description, record)


def _check_job_path(config: RunConfig, name: str) -> None:
    """Check that a job still finds the code if the config replaces the shell's `PYTHONPATH`."""
    if "PYTHONPATH" not in config.cluster.environment:
        return
    python_path = config.cluster.expected_environment()["PYTHONPATH"]
    environment = config.algorithm.environments[name]
    paths = filter(
        None, [environment.import_path, *environment.tools, *environment.reward_functions]
    )
    for package in sorted({path.partition(":")[0].partition(".")[0] for path in paths}):
        if not is_importable(package, python_path):
            raise ValueError(
                f"{config.algorithm.environment_key(name)}: a job cannot import {package}. Install "
                "it, or add its directory to cluster.environment.PYTHONPATH."
            )


def _reads_instances(reward: CustomReward) -> bool:
    try:
        named, _ = named_parameters(load_custom(reward))
    except ValueError:  # The check of all custom objects reports it.
        return False
    return "environments" in named


def _check_template(
    config: RunConfig, key: str, description: Description, record: Record | None
) -> None:
    """Check that the template can join turns, and that the tools leave room for a trajectory."""
    try:
        tokenizer = load_tokenizer(resolve_model(config.student.path, download=False))
    except ValueError:
        return
    try:
        TurnFormat(tokenizer).check(tools=bool(description.tools))
    except ValueError as error:
        raise ValueError(f"{key}: with student.path {config.student.path}, {error}") from None
    if record is None or not description.tools:
        return
    data = config.data
    options = chat_options(record, data.enable_thinking, data.date)
    # The pool limits the rows, but it does not know of the tools.
    greeting = with_tools_in_turns(
        [{"role": "user", "content": "Hello."}], description.tools, tokenizer
    )
    length = len(generation_ids(greeting, tokenizer, replace(options, tools=description.tools)))
    if length > data.max_prompt_tokens:
        raise ValueError(
            f"data.max_prompt_tokens: found {data.max_prompt_tokens}, but the tool definitions of "
            f"{key} alone make a prompt of {length} tokens. Raise it."
        )
