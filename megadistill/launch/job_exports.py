"""The shell lines that export `cluster.environment`, and TMPDIR in `cluster.scratch`.

The job script exports them on the first node, for `cluster.setup` and srun. The tasks of a job on
several nodes then expand them again, since a variable such as SLURM_TMPDIR may differ by node.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from megadistill.config.cluster import ClusterConfig
from megadistill.config.variables import (
    in_dependency_order,
    names_in,
    split_assignment,
    split_with_home,
)
from megadistill.launch.shell_words import (
    path_word,
    shell_word,
    undefined_warnings,
    warn_of_shell_syntax,
)

SCRATCH = "megadistill-"
"""Prefix of a job's directory in `cluster.scratch`; the job ID follows it."""
FIRST_VALUE = "MEGADISTILL_EXPORTED_"
"""Prefix of a copy of each value that the tasks export again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Export:
    name: str
    word: str
    """The value, quoted for the shell."""
    uses: list[str]
    """The variables in the value."""
    warnings: list[str]

    @property
    def may_differ_by_node(self) -> bool:
        # A search path must not be extended twice, and a container may have a HOME of its own.
        return self.name not in self.uses and bool(set(self.uses) - {"HOME"})


def script_exports(cluster: ClusterConfig) -> list[str]:
    """Build the job script's lines."""
    lines = []
    for export in _exports(cluster):
        lines += [*export.warnings, f"export {export.name}={export.word}"]
    return [*lines, *(f'export {FIRST_VALUE}{name}="${name}"' for name in _task_words(cluster))]


def keep_changed_values(cluster: ClusterConfig) -> list[str]:
    """Build the job script's lines that keep the tasks from undoing a change by `cluster.setup`."""
    return [
        f'[[ ${{{name}-}} == "${FIRST_VALUE}{name}" ]] || unset {FIRST_VALUE}{name}'
        for name in _task_words(cluster)
    ]


def task_exports(cluster: ClusterConfig) -> list[str]:
    """Build the commands with which each task gives the variables its own node's values."""
    commands = []
    for name, word in _task_words(cluster).items():
        command = f"export {name}={word}"
        if name == "TMPDIR":  # If it cannot be created, keep the /tmp that Slurm falls back to.
            command = f"! mkdir -p -m 700 {word} || {command}"
        commands.append(f"[[ -z ${{{FIRST_VALUE}{name}+set}} ]] || {command}")
    return commands


def _task_words(cluster: ClusterConfig) -> dict[str, str]:
    """Return name -> quoted value for the variables that each task exports again."""
    words = {}
    for name, export in {export.name: export for export in _exports(cluster)}.items():
        if cluster.nodes > 1 and export.may_differ_by_node:
            words[name] = export.word
        elif name == "TMPDIR":  # Slurm replaces it with /tmp if its parent does not exist yet.
            words[name] = f'"${FIRST_VALUE}{name}"'
    return words


def _exports(cluster: ClusterConfig) -> Iterator[_Export]:
    values = dict(cluster.environment)
    if cluster.scratch is not None:
        values["TMPDIR"] = f"{values.get('TMPDIR', '')} {cluster.scratch}"  # It needs both.
    for name in in_dependency_order(values):
        if name in cluster.environment:
            yield _environment_export(name, cluster.environment[name])
        if name == "TMPDIR" and cluster.scratch is not None:
            warn_of_shell_syntax(cluster.scratch, "cluster.scratch")
            word = f"{path_word(cluster.scratch, 'cluster.scratch')}/{SCRATCH}$SLURM_JOB_ID"
            uses = names_in(split_with_home(cluster.scratch))
            yield _Export(name=name, word=word, uses=uses, warnings=[])


def _environment_export(name: str, text: str) -> _Export:
    key = f"cluster.environment.{name}"
    warn_of_shell_syntax(text, key)
    parts = split_assignment(name, text)
    warnings = undefined_warnings(parts, key)
    return _Export(name=name, word=shell_word(parts), uses=names_in(parts), warnings=warnings)
