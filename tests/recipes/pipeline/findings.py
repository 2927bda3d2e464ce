"""Model-written findings of `recover` and `specialize`, with random results on each item."""

import json
from dataclasses import replace

import numpy as np

from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.evaluate import results, scoring
from megadistill.inference.blocks import write_rows
from megadistill.recipes.checks.refusal_answers import RefusalAnswer
from megadistill.recipes.pipeline.scores import findings
from megadistill.recipes.pipeline.scores.findings import Candidate, Choice, Findings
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
LABELS = {
    "base": "Base model",
    "specialist": "Specialist",
    "average": "Weight average, 75% specialist",
    "recovered": "Recovered model",
    "sft": "SFT",
    "raft": "RAFT",
}
QUALITY = {
    "base": (0.02, 0.0),
    "specialist": (0.88, 0.9),
    "average": (0.86, 0.5),
    "recovered": (0.88, 0.08),
    "sft": (0.88, 0.9),
    "raft": (0.85, 0.3),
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
    nll = 1 + difficulty[:40] + kl * noise.gamma(8, 1 / 8, min(count, 40))
    return Measurement(domain=tuple(domain), general_nll=tuple(nll), samples=tuple(samples))


def passes(share, count):
    """Return the scores of a model that passes this share of the items, starting with the first."""
    return tuple(float(n < round(share * count)) for n in range(count))


def measured(scores, kl, *, ended=1.0, full=1.0):
    """Build a measurement with exactly these domain scores."""
    domain = tuple(
        Answer(id="", prompt="", text="", ended=bool(has_ended), score=score)
        for score, has_ended in zip(scores, passes(ended, len(scores)), strict=True)
    )
    return Measurement(
        domain=domain, general_nll=(), forward_kl=(kl,), general_full=passes(full, 100)
    )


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


def validated(kind, result):
    """Build a candidate from its validation results."""
    return Candidate(
        **dict.fromkeys(("name", "label", "kind", "path"), kind),
        domain_score=result.domain_score,
        general_kl=result.forward_kl[0],
        ended_fraction=result.ended_fraction,
        full_fraction=result.full_fraction,
        measurement=result,
    )


def on_test_rows(folder, key, quality=None):
    """Build a `Tested` model with placeholder weight files."""
    directory = folder / "models" / key
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "config.json").write_text("{}")
    (directory / "README.md").write_text("The source's card.")
    (directory / "model.safetensors").write_text(f"weights of {key}")
    measured = measurement(*(quality or QUALITY[key]))
    return findings.Tested(label=LABELS[key], path=str(directory), measurement=measured)


def candidate(folder, name, kind, score, kl, **changes):
    one = Candidate(
        name=name,
        label=LABELS.get(name, name),
        kind=kind,
        path=str(folder / "models" / name),
        domain_score=score,
        general_kl=kl,
        ended_fraction=1.0,
        rejection="Its domain score is below the limit." if score < 0.873 else None,
    )
    return replace(one, **changes)


def recovery(folder, **changes):
    keys = ("base", "specialist", "average", "recovered")
    found = Findings(
        command="recover",
        tested={key: on_test_rows(folder, key) for key in keys},
        returned="recovered",
        verdict="The recovered model is the closest to the base model of those within the limit.",
        metric="Exact match",
        candidates=(
            candidate(folder, "base", "base", 0.02, 0.0, share=0.0),
            candidate(folder, "specialist", "specialist", 0.9, 0.91, share=1.0),
            candidate(folder, "average", "average", 0.88, 0.5, share=0.75),
            candidate(folder, "recovered", "checkpoint", 0.89, 0.08),
        ),
        min_domain_score=0.873,
        choices=(Choice(setting="Learning rate", value="5e-05", reason="It won the trials."),),
        caveats=("The specialist may have been trained on the test rows.",),
        minutes=27.4,
    )
    return replace(found, **changes)


def specialization(folder):
    return Findings(
        command="specialize",
        tested={key: on_test_rows(folder, key) for key in ("base", "sft", "raft")},
        returned="raft",
        verdict="The RAFT model is returned.",
        metric="Exact match",
    )


def write_ifeval(folder, followed, truncated=0):
    """Write an evaluation's results, given whether each model followed each prompt."""
    for model, values in followed.items():
        directory = folder / "benchmarks" / "results" / model
        directory.mkdir(parents=True, exist_ok=True)
        rows = [
            dict.fromkeys(scoring.COLUMNS)
            | {"item": f"{number:03}", "value": float(value), "weight": 1.0, "group": "all"}
            | {"details": "{}", "finish_reason": "length" if number < truncated else "stop"}
            for number, value in enumerate(values)
        ]
        write_rows(directory / "ifeval.parquet", rows, scoring.COLUMNS)
        entry = results.describe(directory / "ifeval.parquet", "ifeval", results.Rules())
        summary = {"ifeval": entry | {"draw": {"max_tokens": 256}}}
        (directory / results.SUMMARY).write_text(json.dumps(summary))
    return folder / "benchmarks" / "results"
