"""Record the interface of whichever megadistill is on the path: `python interface.py API CONFIGS`.

`regenerate.py` runs this under each release, so it must not import anything from `tests`.
"""

import argparse
import importlib
import inspect
import json
import sys
import typing
from pathlib import Path

import megadistill


def parameters(function):
    """Describe each parameter as `name`, `*name` if keyword-only, and `...=DEFAULT`."""
    described = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        text = "*" * (parameter.kind is parameter.KEYWORD_ONLY) + parameter.name
        if parameter.default is not parameter.empty:
            is_plain = isinstance(parameter.default, str | int | float | tuple | None)
            text += f"={parameter.default!r}" if is_plain else "=..."
        described.append(text)
    return described


def exports(modules):
    """Return `module:name` or `module:Class.member` -> its parameters, or None if not callable."""
    found = {}
    for path in modules:
        module = importlib.import_module(path)
        for name in module.__all__:
            value = getattr(module, name)
            is_class = inspect.isclass(value)
            can_call = inspect.isfunction(value) or (is_class and not issubclass(value, Exception))
            found[f"{path}:{name}"] = parameters(value) if can_call else None
            owners = value.__mro__ if is_class else ()
            members = {m for c in owners if c.__module__.startswith("megadistill") for m in vars(c)}
            for member in sorted(m for m in members if not m.startswith(("_", "model_"))):
                attribute = getattr(value, member)
                is_method = inspect.isfunction(attribute) or inspect.ismethod(attribute)
                found[f"{path}:{name}.{member}"] = parameters(attribute) if is_method else None
    return found


def argparse_commands(parser, words=()):
    """Yield (minimal command line, flag -> sample value) for version 0.1's CLI."""
    positionals, flags = [], {}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from argparse_commands(child, (*words, name))
            return
        if action.option_strings:
            flags |= dict.fromkeys(action.option_strings, None if action.nargs == 0 else "1")
        elif action.nargs != "*":
            positionals.append(list(action.choices or ["x"]))
    first, *others = positionals or [[None]]
    for choice in first:
        arguments = [choice, *(other[0] for other in others)] if choice else []
        yield [*words, *arguments], flags


def sample_value(annotation):
    """Return the first choice of a `Literal`, which may be optional, or else a number."""
    if typing.get_origin(annotation) is typing.Literal:
        return typing.get_args(annotation)[0]
    return next(map(sample_value, typing.get_args(annotation)), "1")


def typer_commands(command, words=()):
    """Yield the same for a Typer application."""
    if hasattr(command, "commands"):
        for name, child in command.commands.items():
            yield from typer_commands(child, (*words, name))
        return
    arguments, flags = [], {}
    for parameter in command.params:
        sample = sample_value(parameter.type_descriptor.annotation)
        if parameter.param_type_name == "argument":
            arguments += [sample] * parameter.required
        elif parameter.required:
            arguments += [parameter.opts[0], sample]
        else:
            names = [*parameter.opts, *parameter.secondary_opts]
            flags |= dict.fromkeys(names, None if parameter.is_flag else sample)
    yield [*words, *arguments], flags


def command_lines():
    """Return a minimal command line for every command, and one more for each of its flags."""
    from megadistill import cli

    if hasattr(cli, "_parser"):
        commands = argparse_commands(cli._parser())
    else:
        import typer.main

        commands = typer_commands(typer.main.get_command(cli.app))
    lines = []
    for words, flags in commands:
        if words[:2] == ["convert", "fapm"] and "--model" not in words:
            words += ["--model", "x"]  # 0.1 required it, but not in its parser.
        lines.append(" ".join(words))
        for flag, value in flags.items():
            sample = "0.9" if flag == "--confidence" else value
            lines.append(" ".join([*words, flag, sample] if sample else [*words, flag]))
    return lines


def config_keys():
    """List each section's keys as `Section.key=DEFAULT`, and their choices as `Section.key: X`."""
    from megadistill import config

    found = set()
    for kind in getattr(config, "KINDS", {}).values():
        schema = kind.model_json_schema()
        for section, definition in ({kind.__name__: schema} | schema.get("$defs", {})).items():
            for key, field in definition.get("properties", {}).items():
                name = f"{section}.{key}"
                if key in definition.get("required", ()):
                    found.add(name)
                else:
                    found.add(f"{name}={json.dumps(field.get('default', '...'))}")
                found |= {f"{name}: {choice}" for choice in choices(field)}
    return sorted(found)


def choices(field):
    """Yield the words and the kinds of section that a key's JSON schema accepts."""
    yield from field.get("enum", ())
    yield from field.get("discriminator", {}).get("mapping", ())
    if "const" in field:
        yield field["const"]
    for part in (*field.get("anyOf", ()), field.get("items"), field.get("additionalProperties")):
        if isinstance(part, dict):
            yield from choices(part)


def resolved_configs(root):
    """Return each shipped run config as the release stored it in a run directory."""
    from megadistill import config

    resolved = {}
    for file in sorted(root.rglob("[!_]*.yaml")):
        try:
            if hasattr(config, "KINDS"):
                resolved[str(file)] = config.dump(config.load(config.RunConfig, file))
            else:
                resolved[str(file)] = config.dump_config(config.load_config(file))
        except ValueError:
            continue  # It is another kind of config.
    return resolved


def main(output, configs_output):
    package = Path(megadistill.__file__).parent
    files = sorted(package.rglob("*.py"))
    paths = {
        ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(
            ".__init__"
        ): file
        for file in files
    }
    exporting = (path for path, file in paths.items() if "\n__all__" in file.read_text())
    interface = {
        "modules": list(paths),
        "exports": exports(exporting),
        "commands": command_lines(),
        "config_keys": config_keys(),
    }
    # One entry per line keeps the file reviewable.
    sections = []
    for name, section in interface.items():
        if isinstance(section, dict):
            lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in section.items()]
            sections.append(f'"{name}": {{\n ' + ",\n ".join(lines) + "\n}")
        else:
            sections.append(f'"{name}": {json.dumps(section, indent=1)}')
    Path(output).write_text("{\n" + ",\n".join(sections) + "\n}\n")
    Path(configs_output).write_text(json.dumps(resolved_configs(Path("configs"))))


if __name__ == "__main__":
    main(*sys.argv[1:])
