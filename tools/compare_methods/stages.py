"""Turns the study's grid into stages: each run is trained, validated at each rate, and tested."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from functools import cached_property
from pathlib import Path
from typing import Any

from megadistill.common.locate import locate
from megadistill.common.utils.hashing import content_hash
from megadistill.config import CampaignConfig
from megadistill.config.study import METHOD, Levels
from megadistill.config.work import LimitsConfig
from megadistill.inference.staging import ShardMaker
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.records import Stage, write_plan
from megadistill.launch.workflow.shards import Shard, Upstream
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.launch.workflow.submit import submit_stages
from tools.compare_methods.config import BASE, DOMAIN, ROUTER, SPECIALIST, ComparisonConfig
from tools.compare_methods.results import Result
from tools.compare_methods.router import RouterArguments, route
from tools.compare_methods.rows import RowsArguments, sample_rows
from tools.compare_methods.scoring import ScoreArguments, final_test, validate
from tools.compare_methods.training import TrainArguments, train

REPOSITORY = Path(__file__).parents[2]
ONE_AT_A_TIME = LimitsConfig(concurrency=1, tries=2)
"""Shards that shared a machine would not get equal time."""


@dataclass(frozen=True)
class Comparison:
    """The work for the runs that match `patterns` and have no saved result."""

    config: ComparisonConfig
    patterns: Sequence[str] = ("*",)

    def run_here(self) -> bool:
        """Run the stages in order, and return whether all are done."""
        stages = self._begin()
        with self._campaign.driver.driving():
            return self._campaign.driver.run_here(stages)

    def submit(self) -> dict[str, list[str]]:
        """Submit the stages that are neither done nor queued, and return their jobs."""
        return submit_stages(self._begin())

    def stages(self) -> list[Stage]:
        """List the wanted runs' stages, each after those that it needs."""
        known = self._known
        runs = [name for name in self._run_names() if any(fnmatch(name, p) for p in self.patterns)]
        runs += [name for name in self.patterns if name in known]  # A stage, without its test.
        if not runs:
            raise ValueError(f"--only: matches none of the runs {', '.join(self._run_names())}.")
        saved = {name for name in self._run_names() if self._is_saved(known[name])}
        wanted: dict[str, Stage] = {}

        def add(name: str) -> None:
            if name not in saved and name not in wanted:
                needs = [need for need in known[name].needs if need not in saved]
                for need in needs:
                    add(need)
                wanted[name] = replace(known[name], needs=needs)

        for name in runs:
            add(name)
        return list(wanted.values())

    def _begin(self) -> list[Stage]:
        if stages := self.stages():
            locate("data", self.config.scoring.out_of_scope, key="scoring.out_of_scope")
            for name, domain in self.config.domains.items():
                locate("data", domain.train.path, key=f"domains.{name}.train")
                locate("data", domain.test.path, key=f"domains.{name}.test")
            self._campaign.begin()
            # `status` and `cancel` must also see the work of calls with other patterns.
            write_plan(self.config.root, Comparison(self.config).stages())
        return stages

    def _run_names(self) -> list[str]:
        config = self.config
        untrained = (BASE, SPECIALIST, ROUTER)
        names = [config.first_run(one, domain) for domain in config.domains for one in untrained]
        return sorted([*names, *config.runs()], key=lambda name: not config.is_headline(name))

    def _is_saved(self, stage: Stage) -> bool:
        assert isinstance(stage, ShardedStage)
        file = self._file(stage.name)
        if file.exists() and Result.read(file).digest != stage.shards[0].arguments.digest:
            raise ValueError(
                f"{file}: holds the result of other settings. Change `name` and `results_dir`, or "
                f"delete it and {stage.root}*."
            )
        if stage.is_done and not file.exists():
            raise ValueError(f"{file} is gone. To repeat its run, delete {stage.root}*.")
        return file.exists()

    def _own_stages(self) -> Iterator[ShardedStage]:
        for domain in self.config.domains:
            yield self._rows(domain)
            yield from self._untrained(domain)
        for number, (name, (cell, seed)) in enumerate(self.config.runs().items()):
            lanes = [f"lane-{number % self.config.concurrency}"]
            yield from (replace(stage, lanes=lanes) for stage in self._trained(name, cell, seed))

    def _rows(self, domain: str) -> ShardedStage:
        config = self.config
        arguments = RowsArguments(
            base=config.base.path,
            served=config.base,
            seeds=config.seeds,
            train=config.domains[domain].train,
            contexts=config.contexts,
            answer_tokens=config.replay_tokens,
            gpu=self._sampling.gpu,
        )
        shard = self._sampling("rows", sample_rows, arguments, config.base.engine.tp)
        needs: list[str] = []
        for name in config.domains[domain].needs:  # The rows need the downloads, not the training.
            stage = config.before[name]
            needs += stage.needs if stage.command == "train" else [name]
        return self._stage(f"rows-{domain}", [shard], needs)

    def _untrained(self, domain: str) -> Iterator[ShardedStage]:
        config, own = self.config, self.config.domains[domain]
        base, specialist, router = (config.first_run(m, domain) for m in (BASE, SPECIALIST, ROUTER))
        for name, path in ((base, config.base.path), (specialist, own.specialist)):
            served = config.base.model_copy(update={"path": path})
            arguments = self._scoring(name, domain).model_copy(update={"served": served})
            yield self._test(name, arguments, own.needs)
        rows = self._rows(domain)
        routing = RouterArguments(
            domain=own,
            scoring=config.scoring,
            rows=_all_of(rows),
            seed=config.seeds[0],
            digest=self._scoring(router, domain, config.contexts).digest,
            base=self._file(base),
            specialist=self._file(specialist),
            target=self._file(router),
        )
        shard = Shard(function=route, arguments=routing, label=ROUTER, gpus=0)
        yield self._stage(router, [shard], [rows.name, base, specialist])

    def _trained(self, name: str, cell: Levels, seed: int) -> Iterator[ShardedStage]:
        config, domain = self.config, cell[DOMAIN]
        settings, tree, rows = config.settings_of(cell), config.tree(cell), self._rows(domain)
        first = config.first_run(cell[METHOD], domain)
        shards = []
        for rates in [[rate] for rate in settings.rates] if name == first else [settings.rates]:
            arguments = TrainArguments(
                tree=tree,
                base=config.base.path,
                specialist=config.domains[domain].specialist,
                rows=_all_of(rows),
                seed=seed,
                rates=rates,
                tuned=self._file(first),
                gpus=config.cluster.gpus_per_node,
            )
            shards.append(Shard(function=train, arguments=arguments, label=f"rates {rates}"))
        uses_specialist = "{specialist}" in str(tree)
        needs = [rows.name, *settings.needs, *([] if name == first else [first])]
        if uses_specialist:
            needs = [*config.domains[domain].needs, *needs]
        last = training = self._stage(f"{name}-train", shards, needs)
        yield training
        inputs = [tree, settings.rates, config.contexts, config.replay_tokens]
        inputs.append([self._campaign.plans[need].digest for need in settings.needs])
        scoring = self._scoring(name, domain, inputs)
        if len(shards) > 1:
            last = self._validation(f"{name}-validate", training, scoring)
            yield last
        models = {"candidates": _all_of(last), "trained": _all_of(training)}
        testing = scoring.model_copy(update={**models, "uses_specialist": uses_specialist})
        yield self._test(name, testing, [last.name])

    def _validation(self, name: str, made: ShardedStage, scoring: ScoreArguments) -> ShardedStage:
        shards = []
        for shard in made.shards:
            arguments = scoring.model_copy(update={"candidates": made.upstream([shard])})
            gpus = self.config.base.engine.tp
            shards.append(self._sampling(shard.label, validate, arguments, gpus))
        return self._stage(name, shards, [made.name])

    def _test(self, name: str, arguments: ScoreArguments, needs: Sequence[str]) -> ShardedStage:
        shard = self._sampling("test", final_test, arguments, self.config.base.engine.tp)
        return self._stage(name, [shard], needs)

    def _scoring(self, name: str, domain: str, inputs: object = None) -> ScoreArguments:
        """Describe a run's test. Its digest covers `inputs`, but nothing of this machine."""
        config, own = self.config, self.config.domains[domain]
        has_ifeval = config.is_headline(name) and name.endswith(f"-s{config.seeds[0]}")
        test = [one.model_dump(mode="json", exclude_unset=True) for one in (own, config.scoring)]
        specialist = [self._campaign.plans[need].digest for need in own.needs]
        return ScoreArguments(
            served=config.base,
            domain=own,
            scoring=config.scoring,
            has_ifeval=has_ifeval,
            digest=content_hash([config.base.path, specialist, test, has_ifeval, inputs]),
            target=self._file(name),
            gpu=self._sampling.gpu,
        )

    def _stage(self, name: str, shards: Sequence[Shard[Any]], needs: Sequence[str]) -> ShardedStage:
        # `tools` is not installed.
        path = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(REPOSITORY))))
        return ShardedStage(
            name=name,
            root=self.config.root / "stages" / name,
            shards=[replace(s, environment={**s.environment, "PYTHONPATH": path}) for s in shards],
            limits=ONE_AT_A_TIME,
            needs=needs,
            cluster=self.config.cluster,
            job_name=f"{self.config.name}-{name}",
        )

    def _file(self, run: str) -> Path:
        return self.config.results / f"{run}.json"

    @property
    def _sampling(self) -> ShardMaker:
        config = self.config
        return ShardMaker(gpu=config.cluster.gpus_per_node > 0, threads=config.base.engine.threads)

    @cached_property
    def _known(self) -> dict[str, Stage]:
        return self._campaign.stages | {stage.name: stage for stage in self._own_stages()}

    @cached_property
    def _campaign(self) -> Campaign:
        config = self.config
        before = CampaignConfig(
            name=config.name, runs_dir=config.runs_dir, stages=config.before, cluster=config.cluster
        )
        return Campaign.of(before)


def _all_of(stage: ShardedStage) -> Upstream:
    return stage.upstream(stage.shards)
