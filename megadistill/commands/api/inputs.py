"""Turn the `config` and `overrides` arguments of the API into a config and a run directory."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from megadistill.config import ConfigError, RunConfig, load, parse
from megadistill.config.auto_layout import without_layout
from megadistill.config.credentials import secret_problems
from megadistill.config.fields import Config
from megadistill.config.loading import Overrides, apply_overrides, override_strings
from megadistill.launch.job_shape import load_stored
from megadistill.launch.rundir import RunDir

ConfigSource = RunConfig | str | os.PathLike[str]
"""A config object, or the path of a YAML file or of a run directory."""


def load_run(source: ConfigSource, overrides: Overrides = ()) -> tuple[RunConfig, RunDir]:
    """Return the validated config with its overrides, and its run directory. Nothing is written."""
    changes = override_strings(overrides)
    if isinstance(source, RunConfig):
        # Validate it again even without overrides, because `model_copy` accepts anything.
        if unknown := list(_unknown_keys(source)):
            hint = "unknown field, set by `model_copy`. Check the name, or pass it in `overrides`."
            raise ConfigError.listing(source_name(source), [f"{key}: {hint}" for key in unknown])
        tree = source.model_dump(mode="json", warnings=False)
        if problems := secret_problems(tree):
            raise ConfigError.listing(source_name(source), problems)
        if changes and "auto_layout" in source.model_fields_set:
            # A layout that was derived on loading follows the overrides, as the file's would.
            derived = parse(RunConfig, without_layout(tree), source_name(source))
            tree = without_layout(tree) if derived == source else tree
        config = parse(RunConfig, apply_overrides(tree, changes), source_name(source))
    elif not isinstance(source, str | os.PathLike):
        raise TypeError(f"config: found {type(source).__name__}, expected a RunConfig or a path")
    elif Path(source).is_dir():
        run = existing_run(source)
        return load_stored(run, changes), run
    else:
        config = load(RunConfig, os.fspath(source), changes)
    return config, RunDir.of(config)


def _unknown_keys(value: object, prefix: str = "") -> Iterator[str]:
    """Yield the attributes of a config that are not fields, which `model_dump` would drop."""
    if isinstance(value, Config):
        unknown = value.model_fields_set - type(value).model_fields.keys()
        yield from (f"{prefix}{name}" for name in sorted(unknown))
    if isinstance(value, Config | Mapping):
        for name, child in dict(value).items():
            yield from _unknown_keys(child, f"{prefix}{name}.")
    elif isinstance(value, list | tuple):
        for index, child in enumerate(value):
            yield from _unknown_keys(child, f"{prefix}{index}.")


def source_name(source: ConfigSource) -> str:
    """Return the name under which error messages refer to a config."""
    return f"config {source.name!r}" if isinstance(source, RunConfig) else os.fspath(source)


def existing_run(path: str | os.PathLike[str]) -> RunDir:
    """Return the run stored in a directory. Raises `ValueError` if there is none."""
    run = RunDir(Path(path).absolute())
    if not run.config_file.exists():
        raise ValueError(f"{os.fspath(path)}: found no config.yaml, expected a run directory")
    return run
