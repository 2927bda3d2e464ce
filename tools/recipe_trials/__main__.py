"""Tries one recipe for a recovery on one core, and adds its validation scores to results/recipe.

    python -m tools.recipe_trials CONFIG fit --fit-tokens 6000
    python -m tools.recipe_trials CONFIG short --start fit --rate 5e-5 --recipe opening_tokens=1

CONFIG has trained the specialist. The names `base` and `specialist` measure those models. The
files in data/ are the same as for tools.fit_proof.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, replace
from itertools import cycle
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from megadistill.convert.merging import merge_linear
from megadistill.pipelines.mixture.answers import ask_base, read_answers, write_answers
from megadistill.pipelines.mixture.recipe import DOMAIN, Recipe
from megadistill.pipelines.mixture.rows import base_parts, domain_part
from megadistill.pipelines.mixture.sources import Sources
from megadistill.pipelines.stages.measuring import RESULT
from megadistill.resolve import resolve
from megadistill.support.hashing import content_hash
from tools.recipe_trials.making import fit, respondent, write_run
from tools.recipe_trials.measuring import divergences, measure
from tools.recipe_trials.rows import Specialist

ROOT = Path("runs/recipe_trials").absolute()
RESULTS = Path("results/recipe")


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("config", type=Path)
    parser.add_argument("name")
    parser.add_argument("--start", help="train from base, specialist or the model of another trial")
    parser.add_argument("--fit-tokens", type=int, help="fit on this many tokens per parent")
    parser.add_argument(
        "--general-weight", type=float, default=1.0, help="the base model's weight in the fit"
    )
    parser.add_argument("--average", type=float, help="average with this share of the specialist")
    parser.add_argument("--rate", type=float, default=5e-5)
    parser.add_argument("--size", type=int, default=42, help="the mixture's contexts")
    parser.add_argument("--contexts", type=int, default=1, help="the contexts in a step")
    parser.add_argument("--kl-only", action="store_true", help="generate no answers")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--recipe", nargs="*", default=[], metavar="FIELD=JSON")
    parser.add_argument("--run", nargs="*", default=[], metavar="KEY=VALUE", help="run settings")
    return parser.parse_args()


def model_path(specialist: Specialist, name: str) -> str:
    """Return the directory of a parent, or of a trial's model."""
    parents = {"base": specialist.base, "specialist": specialist.path}
    return parents.get(name, str(ROOT / specialist.config.name / name / "model"))


def sample(base: str, sources: Sources, directory: Path) -> None:
    """Store the base model's answers."""
    with respondent(base) as model:
        write_answers(directory, ask_base(model, sources))


def in_own_process(function: Callable[..., None], *arguments: Any) -> None:
    """Call a function in a fork, because a process can start only one engine."""
    with ProcessPoolExecutor(1, get_context("fork")) as pool:
        pool.submit(function, *arguments).result()


def make_model(specialist: Specialist, arguments: argparse.Namespace) -> dict[str, Any]:
    """Make a trial's model, and return its settings and the minutes of its fit or its run."""
    changes = (change.split("=") for change in arguments.recipe)
    recipe = replace(Recipe(), **{key: json.loads(value) for key, value in changes})
    sources = specialist.sources(recipe, arguments.size, arguments.seed)
    target = Path(model_path(specialist, arguments.name))
    target.parent.mkdir(parents=True, exist_ok=True)
    sampled = {
        k: value for k, value in asdict(recipe).items() if not k.endswith(("weight", "loss"))
    }
    answers = target.parents[1] / "answers" / content_hash([sampled, sources.size, sources.seed])
    if not (answers / RESULT).exists():
        answers.mkdir(parents=True, exist_ok=True)
        in_own_process(sample, specialist.base, sources, answers)
    mixture = base_parts(sources, read_answers(answers), specialist.template)
    records = cycle(specialist.shuffled(arguments.seed))
    mixture[DOMAIN] = list(domain_part(sources, records, specialist.template))
    config = write_run(specialist, mixture, recipe, arguments.contexts, target.parent)
    begun = time.monotonic()
    if arguments.fit_tokens:
        in_own_process(
            fit, specialist, mixture, arguments.fit_tokens, arguments.general_weight, target
        )
    else:
        command = [sys.executable, "-m", "megadistill", "train", str(config)]
        command += [f"student.path={model_path(specialist, arguments.start)}"]
        command += [f"optimizer.lr={arguments.rate}", f"checkpoint.export_dir={target}"]
        subprocess.run([*command, *arguments.run], check=True)
    used = (
        ("fit_tokens", "general_weight")
        if arguments.fit_tokens
        else ("start", "rate", "contexts", "run")
    )
    settings = {key: getattr(arguments, key) for key in ("size", "seed", *used)}
    minutes = round((time.monotonic() - begun) / 60, 1)
    return settings | {"recipe": asdict(recipe), "minutes": minutes}


def main() -> None:
    """Make the model if the arguments describe one, measure it, and append the result."""
    arguments = parse_arguments()
    specialist = Specialist(arguments.config)
    if arguments.average:  # It is only a start for other trials.
        parents = [resolve("model", path) for path in (specialist.path, specialist.base)]
        target = Path(model_path(specialist, arguments.name))
        merge_linear(parents, target, [arguments.average, 1 - arguments.average])
        return
    result = {"name": arguments.name}
    if arguments.start or arguments.fit_tokens:
        result |= make_model(specialist, arguments)
    score = divergences if arguments.kl_only else measure
    result["scores"] = score(specialist, model_path(specialist, arguments.name))
    RESULTS.mkdir(parents=True, exist_ok=True)
    with (RESULTS / f"{specialist.config.name}.jsonl").open("a", encoding="utf-8") as file:
        print(json.dumps(result), file=file)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
