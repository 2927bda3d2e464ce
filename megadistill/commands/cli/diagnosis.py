"""The command that shows the abilities that a fine-tuned model has lost."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import app, command, echo
from megadistill.commands.cli.arguments import (
    FINE_TUNE_HELP,
    Base,
    Cluster,
    Gpus,
    Local,
    Metric,
    Nodes,
    Pattern,
    Seed,
    Wait,
)
from megadistill.commands.cli.intent_options import ChangedAbilities, Scope
from megadistill.commands.cli.prompt_options import PromptFormat, SystemPrompt
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.imports import explained_imports
from megadistill.evaluate.abilities import ABILITIES


@command(
    app,
    example=[
        "diagnose my/specialist --base org/instruct",
        "diagnose my/specialist --base org/instruct --domain my.jsonl",
        "diagnose my/adapter --abilities thinking,tool_calls --items 100",
        "diagnose my/specialist --base org/instruct --cluster site.yaml --wait",
    ],
)
def diagnose(  # noqa: PLR0913 - each is an option
    model: Annotated[str, Argument(metavar="MODEL", help=FINE_TUNE_HELP)],
    overrides: Annotated[
        list[str] | None,
        Argument(
            metavar="KEY=VALUE",
            help="Other settings, such as context_tokens=32000, or YAML files to merge.",
        ),
    ] = None,
    base: Base = None,
    domain: Annotated[
        str | None,
        Option(metavar="FILE", help="Rows from its domain, to check conversations and mixed use."),
    ] = None,
    domain_test: Annotated[
        str | None,
        Option(metavar="FILE", help="Rows that it has not seen. By default, some of --domain."),
    ] = None,
    metric: Metric = None,
    pattern: Pattern = None,
    system_prompt: SystemPrompt = None,
    prompt_format: PromptFormat = None,
    output: Annotated[
        str | None,
        Option(metavar="DIR", help="Where to write everything. Defaults to runs/diagnose_NAME."),
    ] = None,
    items: Annotated[
        int | None,
        Option(metavar="N", help="Items per probe. Defaults to 24, or on GPUs to all 240."),
    ] = None,
    abilities: Annotated[
        list[str] | None,
        Option(metavar="NAME,...", help=f"Probe only some of {', '.join(ABILITIES)}."),
    ] = None,
    probe: Annotated[
        list[str] | None,
        Option(metavar="MODULE:NAME", help="Add a probe of your own. It may be repeated."),
    ] = None,
    scope: Scope = None,
    changed_abilities: ChangedAbilities = None,
    seed: Seed = None,
    nodes: Nodes = None,
    gpus: Gpus = None,
    cluster: Cluster = None,
    local: Local = False,
    wait: Wait = False,
) -> int:
    """Show which abilities a fine-tuned model has lost.

    Both models answer the same generated questions, which are scored by rules. This prints a table,
    and writes DIR/results.json and DIR/report.html. It runs on this machine unless you pass --nodes
    or --cluster. If it is interrupted, run it again to resume.

    The exit code is 1 if an ability or a conversation check is significantly worse, 2 on any error
    or if nothing could be tested, and otherwise 0. Under Slurm, add --wait to get it, since
    submitting the jobs exits with 0.
    """
    with _errors_as_value_errors():
        from megadistill.commands.api.diagnosis import (
            diagnose_config,
            domain_settings,
            run,
        )
        from megadistill.recipes.diagnose.report import print_report
        from megadistill.recipes.diagnose.running import work_of
        from megadistill.recipes.pipeline.inputs.request import ClusterOptions, PipelineRequest

        request = PipelineRequest(
            target=model,
            settings={"base": base, "output": output, "items": items, "seed": seed}
            | {"system_prompt": system_prompt, "prompt_format": prompt_format}
            | {"scope": scope, "changed_abilities": changed_abilities}
            | domain_settings(domain, domain_test, metric, pattern),
            placement=ClusterOptions(nodes=nodes, gpus=gpus, profile=cluster, local=local),
            overrides=overrides or (),
        )
        config = diagnose_config(request, abilities or None, probe or ())
        diagnosis = run(config, wait=wait)
        if diagnosis is None:
            echo(f"get the result with: megadistill diagnose {shell_word(config.root)} --wait")
            return 0
        print_report(config, diagnosis)
    if work_of(config).driver.continuation.is_this_process:
        return 0  # The job that only writes the report has not failed, whatever that says.
    if not diagnosis.is_tested:
        raise ValueError(
            f"--base: nothing was tested, because {config.base} shows none of the probed "
            "abilities. Use a chat model that has them, or add --domain or --probe."
        )
    return int(bool(diagnosis.lost or diagnosis.warnings))


@contextmanager
def _errors_as_value_errors() -> Iterator[None]:
    """Make every failure exit with code 2, because a script takes 1 for a lost ability."""
    try:
        with explained_imports():
            yield
    except ValueError, OSError:
        raise
    except ImportError as error:
        raise ValueError(str(error)) from error
    except Exception as error:
        traceback.print_exc()
        raise ValueError(f"diagnose failed: {error!r}") from error
