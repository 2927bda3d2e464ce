"""Reward functions as users of TRL write them."""

import os
import random
import re
import subprocess
import sys
import time


def solved(completions, solution, **kwargs):
    pairs = zip(completions, solution, strict=True)
    return [None if truth is None else float(c[0]["content"] == truth) for c, truth in pairs]


def everything(
    prompts, completions, completion_ids, trainer_state, log_metric, *, factor, **kwargs
):
    kwargs["log_extra"]("column", ["ignored"])
    log_metric("turns", len(prompts[0]))
    assert completions[0][0]["role"] == "assistant"
    return [factor * len(completion_ids[0]) + trainer_state.global_step + len(kwargs["answer"][0])]


async def awaited(completions):
    return [0.5 for _ in completions]


def echo(completions, value, **kwargs):
    return value[0]


def noisy(completions, **kwargs):
    return [random.random() for _ in completions]


def id_parity(completion_ids, target, **kwargs):
    pairs = zip(completion_ids, target, strict=True)
    return [sum(token % 2 == parity for token in ids) / len(ids) for ids, parity in pairs]


def moody(completions, **kwargs):
    text = completions[0][0]["content"]
    if text == "hang":
        re.match(r"(a+)+$", "a" * 64 + "b")  # This ignores signal handlers.
    if text.startswith("spawn "):
        subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)", text[6:]])
        time.sleep(600)
    if text == "crash":
        os._exit(3)
    return [1 / len(text.replace("zero", ""))]


def num_results(completions, **kwargs):
    return [sum(turn["role"] == "tool" for turn in turns) for turns in completions]


def of_instances(environments, **kwargs):
    return [environment.secret for environment in environments]
