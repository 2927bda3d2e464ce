"""Finds the models of a run that must differ from each other, but have the same weights.

A config does not say which model is a specialist, and the student often equals a teacher by design:
the domain teacher in CaMOPD, the teacher in RAFT, or the reference of a branch with rewards.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import combinations
from pathlib import Path

from megadistill.common.locate import locate, split_adapter_name
from megadistill.common.utils.model_files import ADAPTER_CONFIG
from megadistill.config import RunConfig
from megadistill.config.distillation import BranchConfig
from megadistill.data.tokens.tokenizer_files import chat_templates
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import base_of_adapter, resolve_model
from megadistill.models.weights.same_weights import is_unchanged, unchanged_problem

log = logging.getLogger(__name__)

STUDENT = "student"
Directories = Mapping[str, Path]
"""The directory of each model, by config key."""


def unchanged_model_problems(config: RunConfig) -> list[str]:
    """Report the models of a new run that should be fine-tuned but are not."""
    if RunDir.of(config).whole_checkpoints():
        return []
    paths = {STUDENT: config.student.path} | {
        _key(name): teacher.path
        for name, teacher in config.teachers.items()
        if teacher.endpoint is None
    }
    directories: dict[str, Path] = {}
    problems: list[str] = []
    for key, path in paths.items():
        with suppress(ValueError):  # The checks of each model report it.
            directories[key] = resolve_model(path, download=False).resolve()
            problems += _adapter_problems(key, path, directories[key])
    problems = problems or list(_teacher_problems(config, directories))
    return problems or list(_student_problems(config, directories))


def _adapter_problems(key: str, path: str, merged: Path) -> Iterator[str]:
    """Check a merged adapter again, because a cached merge may never have been checked."""
    adapter = locate("model", path, download=False)
    if (adapter / ADAPTER_CONFIG).is_file():
        base = base_of_adapter(adapter, download=False, base=split_adapter_name(path)[1])
        if is_unchanged(merged, base):
            yield (
                f"{key}.path: the adapter {path} changes nothing, so it has the same weights as "
                f"its base model. Check lora_alpha in its {ADAPTER_CONFIG}, or use another "
                "checkpoint."
            )


def _teacher_problems(config: RunConfig, directories: Directories) -> Iterator[str]:
    """Compare the teachers of the branches with each other."""
    contexts = config.algorithm.teacher_contexts
    roles: dict[str, set[str]] = {}
    for name, branch in config.algorithm.all_branches().items():
        if branch.teacher and _key(branch.teacher) in directories and name not in contexts:
            roles.setdefault(branch.teacher, set()).add(branch.role)
    # A teacher that preserves a domain is the specialist, so it comes second.
    for base, specialist in combinations(sorted(roles, key=lambda n: "preserve" in roles[n]), 2):
        first, second = (directories[_key(name)] for name in (base, specialist))
        moves = any(config.teachers[name].ema_rate for name in (base, specialist))
        if first == second and (moves or roles[base] == roles[specialist]):
            continue  # One model under two names is a choice, such as of two precisions.
        if _prompts_differ(config, directories, base, specialist):
            continue
        if is_unchanged(second, first):
            other = f"{_key(base)} ({config.teachers[base].path})"
            problem = unchanged_problem(config.teachers[specialist].path, other)
            yield (
                f"{_key(specialist)}.path: {problem} To have one model teach both branches, name "
                "the same teacher in both."
            )


def _student_problems(config: RunConfig, directories: Directories) -> Iterator[str]:
    """Compare the student with the teachers that are named as other models.

    It is an error if no branch has anything to teach. Otherwise, such a teacher may be meant to
    keep the student as it is.
    """
    if STUDENT not in directories or config.algorithm.kind not in ("mopd", "camopd"):
        return
    student = directories[STUDENT]
    branches = list(config.algorithm.all_branches().values())
    teachers = [
        branch.teacher for branch in branches if _only_imitates(config, directories, branch)
    ]
    copies = [
        name
        for name in dict.fromkeys(filter(None, teachers))
        if directories[_key(name)] != student
        and is_unchanged(directories[_key(name)], student, sampled=True)
    ]
    is_idle = len(teachers) == len(branches) and all(
        name in copies or directories[_key(name)] == student for name in filter(None, teachers)
    )
    for name in copies:
        problem = unchanged_problem(config.teachers[name].path, "the student")
        if is_idle and is_unchanged(directories[_key(name)], student):
            yield f"{_key(name)}.path: {problem} If they should be equal, give both the same path."
        elif any(branch.teacher == name and branch.role == "recover" for branch in branches):
            log.warning(
                "%s.path: %s appears to have the same weights as the student. If it should be a "
                "specialist, its fine-tuning was not saved. Otherwise, give both the same path.",
                _key(name),
                config.teachers[name].path,
            )


def _only_imitates(config: RunConfig, directories: Directories, branch: BranchConfig) -> bool:
    """Return whether a branch would have no gradient if its teacher had the student's weights."""
    if branch.teacher is None or _key(branch.teacher) not in directories:
        return False
    models = (config.student, config.teachers[branch.teacher])
    return not (
        branch.rewards
        or branch.teacher_context
        or (branch.fixed and branch.fixed.loss)
        or len({model.precision or config.precision for model in models}) > 1
        or _prompts_differ(config, directories, branch.teacher, None)
    )


def _prompts_differ(config: RunConfig, directories: Directories, *teachers: str | None) -> bool:
    """Return whether two teachers read prompts in different templates. None is the student."""
    keys = [_key(n) if n and config.teachers[n].has_own_template else STUDENT for n in teachers]
    try:
        first, second = (chat_templates(directories[key]) for key in keys)
    except KeyError, ValueError:  # The checks of each model report it.
        return True
    return first != second


def _key(teacher: str) -> str:
    return f"teachers.{teacher}"
