"""Commands that test a cluster and an installation before the first run."""

import os
from contextlib import closing
from pathlib import Path
from typing import Annotated, Literal

from typer import Option

from megadistill.commands.cli.application import app, command


@command(app, example="doctor --cluster configs/clusters/_mysite.yaml")
def doctor(
    config: Annotated[
        str | None, Option(metavar="FILE", help="A run config whose `cluster` section to check.")
    ] = None,
    cluster: Annotated[
        str | None, Option(metavar="FILE", help="A site profile. It overrides --config.")
    ] = None,
    shared: Annotated[
        str, Option(metavar="DIR", help="A directory that all nodes should be able to see.")
    ] = "runs",
) -> int:
    """Check the installation and Slurm's setup from a login node.

    This checks package versions and Slurm's settings and limits, and then inspects the compute
    nodes in a small test job. It exits with code 1 if a problem would keep runs from starting.

    `doctor` trains nothing. Once it passes, run `megadistill verify` on a compute node to test that
    training computes correct results there.
    """
    from megadistill.commands.verify.doctor import examine, table
    from megadistill.common.utils.terminal import plain_console
    from megadistill.config.campaign import load_cluster
    from megadistill.launch.node_checks import with_default_gpus

    settings = load_cluster(config, cluster)
    if config is None:
        settings = with_default_gpus(settings)
    folder = Path(shared).absolute()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    findings = list(examine(settings, folder))
    plain_console().print(table(findings))
    return 1 if any(finding.verdict == "fail" for finding in findings) else 0


@command(app, example=["verify --device cuda", "verify --quick --only environment,layers"])
def verify(
    device: Annotated[
        Literal["cpu", "cuda"] | None,
        Option(help="The device to test. Defaults to cuda if nvidia-smi lists a GPU."),
    ] = None,
    quick: Annotated[bool, Option("--quick", help="Test fewer models, sizes and steps.")] = False,
    only: Annotated[
        str | None,
        Option(
            metavar="STAGE,...",
            help="Run only these stages: environment, layers, head, fp8, fit, engines, loop, "
            "slurm, speed.",
        ),
    ] = None,
    serial: Annotated[
        bool, Option("--serial", help="Run one stage at a time, even on a GPU.")
    ] = False,
    out: Annotated[
        str,
        Option(metavar="DIR", help="Where to write verify.md, verify.json and bug-report.json."),
    ] = "verify",
) -> int:
    """Test that training computes correct results on this node.

    The tests go from single layers up to a short CaMOPD run, and need no network and no downloaded
    model. The command exits with code 1 if a stage fails. It writes bug-report.json, which holds
    no user data, and measures the GPU rates that `plan --rates` reads.

    On a GPU, the stages run side by side as far as cores and memory allow, except that `speed` runs
    last and alone.

    The `environment` stage repeats the version and node checks of `megadistill doctor`. Only
    `doctor` checks a config's Slurm settings against the site's limits, so run it first.
    """
    from megadistill.commands.verify.bug_report import BUG_REPORT
    from megadistill.commands.verify.results import table, write_results
    from megadistill.commands.verify.scheduling import (
        Capacity,
        machine_capacity,
        run_stages,
        start_order,
    )
    from megadistill.commands.verify.stages import Runner, StageResult, chosen_stages
    from megadistill.common.utils.terminal import plain_console
    from megadistill.launch.node_checks import gpu_lines
    from megadistill.launch.runtime.compile_caches import compile_caches

    os.environ |= compile_caches(os.environ)
    console = plain_console()
    stages = chosen_stages(only)
    outcomes: list[StageResult] = []
    device = device or ("cuda" if gpu_lines() else "cpu")
    runner = Runner(device=device, quick=quick, out=Path(out).absolute())
    capacity = Capacity() if serial else machine_capacity(device)
    reports = run_stages(start_order(stages, device), runner, capacity)
    with console.status("") as status, closing(reports):
        for progress in reports:
            finished = progress.finished
            status.update(f"{', '.join(progress.running)} ({len(finished)} of {len(stages)} done)")
            if len(finished) > len(outcomes):
                outcomes = [finished[stage.name] for stage in stages if stage.name in finished]
                write_results(Path(out), device, outcomes, quick=quick)
    console.print(table(outcomes))
    attachment = Path(out, BUG_REPORT)
    console.print(f"To report a bug, attach {attachment}. It holds no user data.", soft_wrap=True)
    return 1 if any(outcome.verdict == "fail" for outcome in outcomes) else 0
