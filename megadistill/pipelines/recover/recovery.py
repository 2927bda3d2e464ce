"""The base class of the `recover` methods: measure the inputs, blend, and test the best."""

import math
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.matching import metric_title
from megadistill.inference.model_argument import model_hash
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines import averages
from megadistill.pipelines.budget import Step
from megadistill.pipelines.candidates import Model
from megadistill.pipelines.comparison import Comparison
from megadistill.pipelines.defaults import BLEND_SHARES
from megadistill.pipelines.final_test import FinalTest
from megadistill.pipelines.machine import shard_maker
from megadistill.pipelines.recover import abilities
from megadistill.pipelines.recover import texts as recover_texts
from megadistill.pipelines.recover.ranking import RecoveryRanking
from megadistill.pipelines.replanning import site_caveats
from megadistill.pipelines.report.findings import Candidate, Findings, Tested
from megadistill.pipelines.search import Search
from megadistill.pipelines.steps import BLEND, VALIDATE_BLENDS

RecoveryRule = TypeVar("RecoveryRule", bound=RecoveryRanking)


@dataclass(kw_only=True)
class Recovery(Search[RecoveryRule]):
    """The phases that the methods of `recover` share."""

    config: RecoverConfig

    def averages(self, shares: Sequence[float]) -> tuple[dict[str, Model], ShardedStage]:
        """Return the averages with these shares of the specialist, and their stage."""
        models = {
            f"average-{100 * share:g}": Model(
                f"Weight average, {100 * share:g}% specialist",
                "average",
                str(self.workspace.models / f"average-{100 * share:g}"),
                share,
            )
            for share in shares
        }
        return models, self._averages_stage("averages", models, self.config.base)

    def measure_inputs(
        self, step: Step, others: Mapping[str, Model]
    ) -> Generator[Phase, None, RecoveryRule]:
        """Measure what the specialist has lost and must keep, beside the first candidates."""
        config = self.config
        models = {
            "base": Model("Base model", "base", config.base, 0.0),
            **others,
            "specialist": Model("Specialist", "specialist", config.specialist, 1.0),
        }
        measured = yield from self.candidates.measure(step, "measure", models)
        ranking = self.candidates.ranking = self.candidates.rule(
            base=measured[0],
            specialist=measured[-1],
            max_domain_drop=config.max_domain_drop,
            metric_doubt=self.candidates.metric_doubt,
            has_lost_ability=abilities.is_any_lost(self.workspace),
        )
        self.candidates.record(measured)
        if ranking.metric_doubt and ranking.obstacle() is None:
            say(f"  {ranking.metric_doubt} Models are ranked by their text agreement instead.")
        return ranking

    def blend(self, trained: Candidate) -> Generator[Phase, None, None]:
        """Average a model that lost too much of the domain with the specialist, if time allows."""
        version = model_hash(trained.path)[:8]
        models = {
            f"blend-{100 * share:g}": Model(
                f"{trained.label}, blended with {share:.0%} specialist",
                "blend",
                str(self.workspace.models / f"blend-{100 * share:g}-{version}"),
                share,
            )
            for share in BLEND_SHARES
        }
        merges = self._averages_stage("blends", models, trained.path)
        machine = self.context.machine
        blend_s = machine.merge_s * math.ceil(len(models) / machine.workers)
        validation_s = Comparison(self.context).measure_s(len(models), "validation")
        if not (self.context.is_legacy or self.has_time("blends", blend_s + validation_s)):
            return
        yield self.timeline.phase(BLEND.taking(blend_s), [merges])
        if averages.problem_of(merges.outputs[0]) is None:
            yield from self.candidates.validate(VALIDATE_BLENDS, models)

    def test(self) -> Generator[Phase, None, Findings]:
        ranking = self.ranking
        tested = self.candidates.finalists()
        winner = ranking.best([one for one in tested.values() if ranking.rejection(one) is None])
        returned = next((key for key, one in tested.items() if one is winner), None)
        has_missed = returned is None and ranking.obstacle() is None
        closest = "recovered" if has_missed else None
        probed = returned if self.context.is_legacy else returned or closest
        probes = abilities.final_stages(self.config, self.context, probed and tested[probed].path)
        test = yield from FinalTest(self.candidates).run(probes)
        caveats = [*self.caveats, *self.timeline.warnings, *site_caveats(self.workspace)]
        if not self.context.probes_s:
            caveats.append(abilities.unchecked(self.config))
        caveats += test.caveats
        if returned is not None:
            caveats += recover_texts.limit_caveats(ranking, tested[returned], self.context)
        title = metric_title(self.context.metric)
        if not self.context.domain.has_answers:
            title = f"Agreement with the specialist ({title.lower()})"
        return Findings(
            command="recover",
            tested={
                key: Tested(
                    label=recover_texts.table_label(key, one),
                    path=one.path,
                    measurement=test.measurements[key],
                )
                for key, one in tested.items()
            },
            returned=returned,
            verdict=recover_texts.verdict(ranking, tested, returned, self.candidates.of_kind()),
            metric=title,
            fact_questions=self.context.domain.fact_questions,
            metric_doubt=ranking.metric_doubt,
            candidates=tuple(self.candidates.of_kind()),
            min_domain_score=ranking.min_domain_score,
            benchmarks=test.benchmarks,
            abilities=test.abilities,
            choices=(
                *self.choices,
                *abilities.prompt_choices(self.config, self.context.abilities),
            ),
            warnings=tuple(ranking.assess(winner).warnings) if winner else (),
            caveats=tuple(caveats),
            minutes=self.timeline.driver.spent_s() / 60,
            closest=closest,
            split=test.split,
            failures=(*self.failures, *test.failures),
        )

    def _averages_stage(self, name: str, models: Mapping[str, Model], other: str) -> ShardedStage:
        """Create the stage that writes `models`, which average the specialist with `other`."""
        machine = self.context.machine
        shards = []
        for label, model in models.items():
            assert model.share is not None
            arguments = averages.AverageArguments(
                first=self.config.specialist,
                second=other,
                share=model.share,
                target=Path(model.path),
            )
            shards.append(shard_maker(machine)(label, averages.average, arguments))
        return self.workspace.stage(name, shards, concurrency=machine.workers)
