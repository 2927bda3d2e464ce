"""CPU time and peak memory of every command and public function, at two input sizes.

    python -m tools.bench commands [--only NAMES] [--output FILE] [--directory DIR]

Each case runs once as a whole process, on generated inputs and random models. Results are added to
the output file as they arrive, and the table of all results in that file is printed at the end.
"""

import argparse
import json
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

from tools.bench.commands import mock_server
from tools.bench.commands.cases import BOTH, CASES, Case
from tools.bench.commands.runner import Workspace

Results = dict[str, dict[str, Any]]
"""Case name -> `x1`, `x10`, `baseline_x1` or `baseline_x10` -> the fields of a `Cost`."""


def time_case(case: Case, workspaces: dict[int, Workspace]) -> dict[str, Any]:
    """Measure a case and its baseline at each of its sizes."""
    costs = {}
    for scale in case.scales:
        costs[f"x{scale}"] = asdict(workspaces[scale].run(case))
        if case.baseline:
            costs[f"baseline_x{scale}"] = asdict(workspaces[scale].run_baseline(case))
    return costs


def table(results: Results) -> str:
    """Format the results as Markdown."""
    lines = [
        "| Command or function | Usual input | CPU seconds | Peak MiB | Baseline | Its CPU seconds |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for case in CASES:
        if costs := results.get(case.name):
            own = [costs[f"x{scale}"] for scale in case.scales]
            plain = [costs[f"baseline_x{scale}"] for scale in case.scales if case.baseline]
            name, comma, variant = case.name.partition(",")
            cells = [
                f"`{name}`{comma}{variant}",
                case.size,
                " / ".join(f"{cost['cpu_s']:.1f}" for cost in own),
                " / ".join(f"{cost['peak_mib']:,}" for cost in own),
                f"`{case.baseline.split()[0]}`" if case.baseline else "",
                " / ".join(f"{cost['cpu_s']:.1f}" for cost in plain),
            ]
            lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main() -> int:
    """Time the chosen cases, and return 1 if any failed."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    names = [case.name for case in CASES]
    parser.add_argument(
        "--only",
        nargs="*",
        choices=names,
        default=names,
        metavar="NAME",
        help="rows of the table, such as 'data show' or 'load()'; none only prints the table",
    )
    parser.add_argument("--output", type=Path, default=Path("commands.json"), help="the JSON file")
    parser.add_argument("--directory", type=Path, help="keep the inputs here, and reuse them")
    args = parser.parse_args()
    results: Results = json.loads(args.output.read_text()) if args.output.exists() else {}
    url = mock_server.start()
    has_failed = False
    with tempfile.TemporaryDirectory() as temporary:
        parent = (args.directory or Path(temporary)).absolute()
        workspaces = {scale: Workspace(parent, scale, url) for scale in BOTH}
        for case in (case for case in CASES if case.name in args.only):
            try:
                results[case.name] = time_case(case, workspaces)
            except RuntimeError as error:
                results.pop(case.name, None)
                has_failed = True
                print(f"{case.name}: {error}", file=sys.stderr)
            else:
                print(case.name, results[case.name], file=sys.stderr)
            rows = (f' "{name}": {json.dumps(results[name])}' for name in names if name in results)
            args.output.write_text("{\n" + ",\n".join(rows) + "\n}\n")
    print(table(results))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
