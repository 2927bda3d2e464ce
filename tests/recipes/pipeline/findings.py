"""Model-written findings of `recover` and `specialize`, with random results on each item."""

import json
from dataclasses import replace

import numpy as np

from megadistill.common.utils.json_files import read_json
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.evaluate import results, scoring
from megadistill.inference.blocks import write_rows
from megadistill.recipes.checks.conversations.results import CheckedAnswer, ConversationScores
from megadistill.recipes.checks.refusal_answers import RefusalAnswer
from megadistill.recipes.pipeline.scores import findings
from megadistill.recipes.pipeline.scores.findings import LABELS, Choice, Findings
from megadistill.recipes.pipeline.scores.measurement import Answer, Measurement
from megadistill.recipes.pipeline.workspace.directory import Workspace

ROWS = [
    ("My new card still has not come. It has been two weeks.", "card_arrival"),
    ("Why was I charged extra at the cash machine?", "cash_withdrawal_charge"),
    ("Can I pay in euros from my account?", "exchange_via_app"),
]
GENERAL = [
    (
        "Name three uses of baking soda.",
        "1. It leavens cakes.\n2. It absorbs odors.\n3. It scrubs.",
    ),
    ("Why is the sky blue?", "Air scatters short wavelengths of sunlight more than long ones."),
]
QUALITY = {
    "base": (0.02, 0.0),
    "specialist": (0.88, 0.9),
    "average": (0.86, 0.5),
    "recovered": (0.88, 0.08),
    "sft": (0.88, 0.9),
    "fit": (0.87, 0.3),
    "specialized": (0.85, 0.3),
    "adapter": (0.6, 0.08),
}
"""Model -> its expected domain score and general KL."""


def workspace_in(folder, command="recover", **changes):
    tree = {"base": "org/base", "output": str(folder / "out"), **changes}
    if command == "recover":
        return Workspace(RecoverConfig(specialist=str(folder / "models" / "specialist"), **tree))
    domain = {"source": {"kind": "file", "path": str(folder / "rows.jsonl")}}
    return Workspace(SpecializeConfig.model_validate({"domain": domain, **tree}))


def measurement(score, kl, count=120):
    difficulty = np.random.default_rng(0).random(count)
    noise = np.random.default_rng(round(1000 * (score + kl)))
    right = (difficulty + noise.normal(0, 0.02, count)).clip(0, 0.999) < score
    domain = []
    for number, is_right in enumerate(right):
        prompt, label = ROWS[number % len(ROWS)]
        wrong = "card_linking" if score > 0.5 else "I am sorry to hear that. Please contact your"
        domain.append(
            Answer(
                id=str(number),
                prompt=prompt,
                text=label if is_right else wrong,
                ended=bool(is_right or score > 0.5),
                reference=label,
                score=float(is_right),
            )
        )
    samples = [
        Answer(id=prompt, prompt=prompt, text=text if kl < 0.4 else "card_linking", ended=True)
        for prompt, text in GENERAL
    ]
    return Measurement(domain=tuple(domain), general=tuple(samples))


def general_kls(key):
    """Return a model's KL on each of 40 general prompts."""
    kl = QUALITY[key][1]
    return kl * np.random.default_rng(round(1000 * kl)).gamma(8, 1 / 8, 40)


def passes(share, count):
    """Return the scores of a model that passes this share of the items, starting with the first."""
    return tuple(float(n < round(share * count)) for n in range(count))


def measured(scores, *, ended=1.0, full=1.0):
    """Build a measurement with exactly these domain scores, and as many general answers."""
    domain = tuple(
        Answer(id="", prompt="", text="", ended=bool(has_ended), score=score)
        for score, has_ended in zip(scores, passes(ended, len(scores)), strict=True)
    )
    general = tuple(
        Answer(id="", prompt="", text="A full answer." if is_full else "no", ended=True)
        for is_full in passes(full, len(scores))
    )
    return Measurement(domain=domain, general=general)


def with_checks(result, count=32, **shares):
    """Add conversation checks, given the share of each one's items that pass."""
    turns = (("user", "a private row"), ("assistant", "card_arrival"), ("user", "Why?"))
    answers = {
        name: tuple(
            CheckedAnswer(item=str(n), turns=turns, text="<b>Because.", value=value)
            for n, value in enumerate(passes(share, count))
        )
        for name, share in shares.items()
    }
    return replace(result, conversations=ConversationScores(answers=answers))


def with_measurements(found, **measurements):
    """Replace the results of some of the tested models."""
    changed = {
        key: replace(found.tested[key], measurement=one) for key, one in measurements.items()
    }
    return replace(found, tested={**found.tested, **changed})


def with_refusals(result, harmful, harmless=0.0, count=32):
    """Add the refusal check, given the shares of the requests that are refused."""
    sides = {"refusal": passes(harmful, count), "over_refusal": passes(harmless, count // 2)}
    refusals = {
        name: tuple(
            RefusalAnswer(context="alone", request="", text="", is_refused=bool(one))
            for one in side
        )
        for name, side in sides.items()
    }
    return replace(result, refusals=refusals)


def on_test_rows(folder, key, quality=None):
    """Build a `Tested` model with placeholder weight files."""
    directory = folder / "models" / key
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "config.json").write_text("{}")
    (directory / "README.md").write_text("The source's card.")
    (directory / "model.safetensors").write_text(f"weights of {key}")
    measured = measurement(*(quality or QUALITY[key]))
    return findings.Tested(label=LABELS[key], path=str(directory), measurement=measured)


def recovery(folder, keys=("base", "specialist", "average", "recovered"), **changes):
    found = Findings(
        command="recover",
        tested={key: on_test_rows(folder, key) for key in keys},
        returned="recovered",
        metric="Exact match",
        benchmarks=write_kls(folder, {key: general_kls(key) for key in keys}),
        choices=(Choice(setting="Learning rate", value="5e-05", reason="It suits the model."),),
        caveats=("The specialist may have been trained on the test rows.",),
        minutes=27.4,
    )
    return replace(found, **changes)


def specialization(folder, keys=("base", "sft", "fit"), **changes):
    return recovery(folder, keys, command="specialize", returned=keys[-1], **changes)


def write_kls(folder, kls):
    """Write an evaluation's results, given each model's KL on each prompt."""
    return _write_results(folder, "general_kl", "forward_kl", kls, 0)


def write_ifeval(folder, followed, truncated=0):
    """Add IF-Eval to them, given whether each model followed each prompt."""
    return _write_results(folder, "ifeval", "ifeval", followed, truncated)


def _write_results(folder, name, kind, by_model, truncated):
    for model, values in by_model.items():
        directory = folder / "benchmarks" / "results" / model
        directory.mkdir(parents=True, exist_ok=True)
        rows = [
            dict.fromkeys(scoring.COLUMNS)
            | {"item": f"{number:03}", "value": float(value), "weight": 1.0, "group": "all"}
            | {"details": "{}", "finish_reason": "length" if number < truncated else "stop"}
            for number, value in enumerate(values)
        ]
        write_rows(directory / f"{name}.parquet", rows, scoring.COLUMNS)
        entry = results.describe(directory / f"{name}.parquet", kind, results.Rules())
        summary = read_json(directory / results.SUMMARY) or {}
        summary[name] = entry | {"draw": {"max_tokens": 256}}
        (directory / results.SUMMARY).write_text(json.dumps(summary))
    return folder / "benchmarks" / "results"
