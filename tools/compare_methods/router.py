"""The baseline that keeps both parents, and sends each request to one of them."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from megadistill.launch.workflow.shards import Runtime, ShardArguments, Upstream
from megadistill.recipes.checks.conversations.items import read_rows
from tools.compare_methods.config import DomainConfig, ScoringConfig
from tools.compare_methods.exam import Exam, Section
from tools.compare_methods.results import Result, packed

PENALTIES = (1.0, 1 / 30)
"""The strengths of regularization, between which cross-validation chooses."""


class RouterArguments(ShardArguments):
    """A domain's training rows, and the saved results of its parents."""

    domain: DomainConfig
    scoring: ScoringConfig
    rows: Upstream
    seed: int
    digest: str
    base: Runtime[Path]
    specialist: Runtime[Path]
    target: Runtime[Path]


def route(directory: Path, arguments: RouterArguments) -> None:
    """Save the router's result, for which no model has to answer again (shard function)."""
    base, specialist = Result.read(arguments.base), Result.read(arguments.specialist)
    has_ifeval = "ifeval" in base.scores.keys() & specialist.scores.keys()
    sections = Exam(arguments.domain, arguments.scoring, "test", has_ifeval).sections()
    folder = arguments.rows.outputs[0] / str(arguments.seed)
    general, domain = (
        sorted({row.text for row in read_rows(folder / f"{name}.jsonl")})
        for name in ("general", "train")
    )
    scores = routed_scores(general, domain, sections, (base, specialist))
    replace(specialist, digest=arguments.digest, scores=scores).write(arguments.target)


def routed_scores(
    general: Sequence[str],
    domain: Sequence[str],
    sections: Mapping[str, Section],
    parents: tuple[Result, Result],
) -> dict[str, str]:
    """Classify each last user turn by TF-IDF, and take the base model's score or the other's."""
    # scikit-learn is slow to import.
    from sklearn.feature_extraction.text import TfidfVectorizer  # noqa: PLC0415
    from sklearn.linear_model import LogisticRegression  # noqa: PLC0415
    from sklearn.model_selection import GridSearchCV, StratifiedKFold  # noqa: PLC0415
    from sklearn.pipeline import make_pipeline  # noqa: PLC0415

    search = GridSearchCV(
        LogisticRegression(class_weight="balanced", max_iter=1000),
        {"alpha": PENALTIES},
        scoring="balanced_accuracy",
        cv=StratifiedKFold(shuffle=True, random_state=0),
    )
    router = make_pipeline(TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5)), search)
    router.fit([*general, *domain], [0] * len(general) + [1] * len(domain))
    scores = {}
    for name, section in sections.items():
        chosen = router.predict([item.text for item in section.items])
        pairs = zip(*(parent.values(name) for parent in parents), strict=True)
        scores[name] = [pair[index] for pair, index in zip(pairs, chosen, strict=True)]
    return packed(scores)
