"""Score models of one shape on the items of results/recipe, and append the scores to a file.

    python -m results.recipe.score_models labels validation scores.jsonl fit=runs/mine/models/fit-1234

The items are those of `tools.compare_methods`, and its files must be in `data`. Validation also has
refusals, recall and obedience, and more ability items. Long answers are scored by their key terms.
"""

import argparse
import json
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from statistics import fmean

from megadistill.common.utils.json_files import read_json_lines
from megadistill.config import load
from megadistill.config.data import FileSource
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.benchmarks.key_terms import score_key_terms
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply, Respondent
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.offline_model import OfflineModel
from megadistill.recipes.checks.ability_items import IN_CONVERSATIONS, validation_items
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.items import build_items
from megadistill.recipes.checks.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.recipes.checks.refusal_check import ANSWER_TOKENS, refusal_items
from tools.compare_methods.config import ComparisonConfig, DomainConfig
from tools.compare_methods.exam import Exam, Section, objects, probe_score, refuses
from tools.compare_methods.results import packed

STUDY = "tools/compare_methods/study.yaml"
ABILITY_ITEMS = 64
"""The most validation items of each ability."""
LONG_ANSWER_TOKENS = 128


@dataclass(frozen=True)
class RecipeExam(Exam):
    """An exam whose validation also has refusals, recall and obedience."""

    def sections(self) -> dict[str, Section]:
        """Enlarge the validation's general sections."""
        sections = super().sections()
        if self.split == "test":
            return sections
        count = self.config.items
        checks = build_items(self._rows, self.split, domain_rows=0, items=count)
        refusals = refusal_items(self._rows, self.split, count)
        probes = [
            (item, ABILITIES[name].max_tokens)
            for name in self.config.probes
            if name not in IN_CONVERSATIONS
            for item in validation_items(name, ABILITY_ITEMS)
        ]
        continued = [*checks["general_requests"], *checks["follow_ups"]]
        remembered = [*checks["recall"], *checks["obedience"]]
        return sections | {
            "next_turn": Section.of(continued, ANSWER_TOKENS, self._is_answered),
            "probes": Section(probes, probe_score),
            "context": Section.of(remembered, ANSWER_TOKENS, self._checked),
            REFUSAL: Section.of(refusals[REFUSAL], ANSWER_TOKENS, refuses),
            OVER_REFUSAL: Section.of(refusals[OVER_REFUSAL], ANSWER_TOKENS, objects),
        }


@dataclass(frozen=True)
class LongAnswerExam(RecipeExam):
    """An exam that asks each fact once, in the split's own wording."""

    def _count(self, test_items: int) -> int:
        is_domain = test_items == self.config.domain_items
        return len(self._rows) if is_domain else super()._count(test_items)

    def _is_right(self, item: Item, reply: Reply) -> float:
        return score_key_terms(replace(item, reference=self._terms[item.text]), reply.text).value

    @cached_property
    def _rows(self) -> list[Item]:
        return self._all_rows

    @cached_property
    def _terms(self) -> dict[str, list[str]]:
        return {row["prompt"]: row["terms"] for row in read_json_lines(Path(self.domain.test.path))}


def exam_of(study: ComparisonConfig, domain: str, split: Split) -> Exam:
    """Return a domain's validation or test."""
    if domain in study.domains:
        return RecipeExam(study.domains[domain], study.scoring, split)
    rows = FileSource(path=f"./data/medquad_facts/{split}.jsonl", ignore=("terms",))
    config = DomainConfig(specialist="", train=rows, test=rows, answer_tokens=LONG_ANSWER_TOKENS)
    return LongAnswerExam(config, study.scoring, split)


def score(model: Respondent, sections: dict[str, Section], log: Path) -> dict[str, list[float]]:
    """Score greedy answers to all sections in one batch, and write the answers to `log`."""
    cases = [(name, one) for name, section in sections.items() for one in section.questions]
    replies = model.replies([question for _, question in cases], 0)
    scores: dict[str, list[float]] = {name: [] for name in sections}
    with log.open("w", encoding="utf-8") as file:
        for (name, (item, _)), reply in zip(cases, replies, strict=True):
            value = sections[name].score(item, reply)
            scores[name].append(value)
            row = {"section": name, "score": value, "request": item.text, "answer": reply.text}
            print(json.dumps(row), file=file)
    return scores


def main() -> None:
    """Score each model in one engine."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("domain", choices=["labels", "facts", "long"])
    parser.add_argument("split", choices=["validation", "test"])
    parser.add_argument("output", type=Path)
    parser.add_argument("models", nargs="+", metavar="NAME=PATH")
    arguments = parser.parse_args()
    study = load(ComparisonConfig, STUDY, ["base.precision=bf16"])
    sections = exam_of(study, arguments.domain, arguments.split).sections()
    settings = {}
    for name, path in (text.split("=", 1) for text in arguments.models):
        served = study.base.model_copy(update={"path": path})
        settings[name] = EngineSettings.of(served, gpu=False).with_prefix_cache()
    answers = Path(study.runs_dir) / "recipe_answers"
    answers.mkdir(parents=True, exist_ok=True)
    with OfflineModel(next(iter(settings.values())), reloadable=True) as offline:
        for name, one in settings.items():
            offline.load(one)
            log = answers / f"{arguments.domain}-{arguments.split}-{name}.jsonl"
            scores = score(Respondent.of(offline, None, None), sections, log)
            result = {"model": name, "split": arguments.split, "scores": packed(scores)}
            with arguments.output.open("a", encoding="utf-8") as file:
                print(json.dumps(result), file=file)
            print(
                name, *(f"{key} {100 * fmean(one):.0f}" for key, one in scores.items()), flush=True
            )


if __name__ == "__main__":
    main()
