"""The phases that teach mixed use: collect the rows, train in each way, and validate the models."""

import logging
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from megadistill.config.mixed_use import Way
from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.phases import Phase
from megadistill.pipelines.candidates import Model
from megadistill.pipelines.machine import TrainingLayout
from megadistill.pipelines.mixed import texts
from megadistill.pipelines.mixed.asking import Asker
from megadistill.pipelines.mixed.plan import MIXED, THINKING, MixedPlan
from megadistill.pipelines.mixed.rows import BranchRows, Collector
from megadistill.pipelines.mixed.runs import MixedRun
from megadistill.pipelines.recover.ability_files import load_templates
from megadistill.pipelines.recover.conversation_run import ConversationRun
from megadistill.pipelines.report.findings import Candidate, CandidateKind
from megadistill.pipelines.run_configs import training_stage
from megadistill.pipelines.search import Search, as_part_of_stage
from megadistill.pipelines.steps import ANSWER_MIXED, TRAIN_MIXED, VALIDATE_MIXED
from megadistill.prepare.contexts.modes import has_thinking_switch

log = logging.getLogger(__name__)

START = "mixed-start"


@dataclass(frozen=True, slots=True)
class RunShape:
    """The steps of a run, which depend on timings, and the layout in which it began."""

    steps: int
    layout: TrainingLayout


@dataclass(frozen=True, slots=True)
class Teaching:
    """The last training of a pipeline. Its models are candidates of this `kind`."""

    search: Search[Any]
    conversations: ConversationRun
    kind: CandidateKind
    has_answers: bool = False
    """Whether an earlier phase has sampled the answers of `conversations`."""
    keeps_domain: Callable[[Candidate], bool] = lambda _: True
    """The test that a model which thinks again must pass, or the specialist is taught as well."""

    def teach(self, best: Candidate) -> Generator[Phase, None, None]:
        """Train the best model so far in each way, and validate the results."""
        search = self.search
        start = search.workspace.decided(
            START, Model, lambda: Model(best.label, best.kind, best.path)
        )
        search.candidates.prune(start.path)
        rows = yield from self._rows()
        if not rows:
            return
        conversations = self.conversations
        template = load_templates(search.context.machine)[0]
        if THINKING in rows and has_thinking_switch(template):
            conversations = replace(conversations, is_direct=True)
        if conversations.is_direct or not self.has_answers:
            step = replace(ANSWER_MIXED, title="Sampling answers to general prompts")
            with as_part_of_stage(step.key):
                stage = conversations.answers_stage()
            yield search.timeline.phase(step.taking(conversations.answers_s()), [stage])
        ways: list[Way] = self._plan.config.ways if MIXED in rows else ["fixed"]
        models: dict[str, Model] = {}
        for number, way in enumerate(ways):
            run = MixedRun(self._plan, conversations, rows, way)
            choose_steps = partial(self._steps, run, runs_left=len(ways) - number)
            yield from search.attempt(self._train(run, start, choose_steps, models))
        if not models:
            return
        taught = yield from search.candidates.validate(VALIDATE_MIXED, models)
        again = MixedRun(self._plan, conversations, rows, "fixed", is_from_specialist=True)
        is_needed = THINKING in rows and not any(map(self.keeps_domain, taught))
        if is_needed or search.workspace.has_finished(again.name):
            first = search.workspace.decision(next(iter(models)), RunShape)
            assert first is not None
            yield from self._teach_specialist(again, first)

    def _teach_specialist(self, run: MixedRun, first: RunShape) -> Generator[Phase, None, None]:
        """Start from the model that has the whole domain. A blend with it may stop thinking."""
        search, config = self.search, self.search.workspace.config
        is_asked = isinstance(config, RecoverConfig) and config.domain_thinking is True
        needed_s = search.context.machine.run_s(first.layout, first.steps)
        needed_s += search.timeline.planned_s(VALIDATE_MIXED)
        if not (is_asked or search.has_time(f"{run.name}-time", needed_s)):
            search.caveats.append(texts.NO_TIME_AGAIN)
            return
        model: dict[str, Model] = {}
        start = Model("Specialist", "specialist", self.conversations.specialist)
        yield from self._train(run, start, lambda _: first.steps, model)
        if model:
            yield from search.candidates.validate_one(VALIDATE_MIXED, model)

    def _rows(self) -> Generator[Phase, None, Mapping[str, BranchRows]]:
        search = self.search
        collector = Collector(Asker(self._plan, search.timeline), self.conversations.specialist)
        with as_part_of_stage("mixed-answers"):
            rows = yield from collector.collect()
        for name, branch in rows.branches.items():
            if name in rows.usable:
                choice = texts.rows_choice(name, branch)
                say(f"  {choice.setting}: {choice.value}.")
                search.choices.append(choice)
            else:
                self._warn(texts.too_few(name, branch))
        for caveat in rows.caveats if rows.usable else ():
            self._warn(caveat)
        return rows.usable

    def _train(
        self,
        run: MixedRun,
        start: Model,
        choose_steps: Callable[[TrainingLayout], int],
        models: dict[str, Model],
    ) -> Generator[Phase, None, None]:
        """Carry out one run, and add its model to `models`."""
        search = self.search
        workspace = search.workspace
        label = texts.model_label(run)
        with as_part_of_stage(run.name):
            shape = workspace.decision(run.name, RunShape)
            layout = shape.layout if shape and workspace.has_finished(run.name) else run.layout()
            if layout is None:
                self._warn(f'"{label}" is left out, because its run does not fit in memory.')
                return
            if shape is None:
                shape = RunShape(choose_steps(layout), layout)
                workspace.store(run.name, shape)
            tree = run.tree(start.path, shape.steps, layout)
        stage = training_stage(workspace, tree, layout, f"{label}. It starts from: {start.label}.")
        yield from search.run(replace(TRAIN_MIXED, title=f"Teaching: {label}"), stage, layout)
        search.choices.append(texts.run_choice(label, stage.config, start.label))
        models[run.name] = Model(label, self.kind, str(stage.run.export))

    def _steps(self, run: MixedRun, layout: TrainingLayout, runs_left: int) -> int:
        """Return the steps that the rows need, or as many as the run's share of the time allows."""
        timeline = self.search.timeline
        wanted = self._plan.run_steps({name: rows.count for name, rows in run.rows.items()})
        spare_s = timeline.spare_s(timeline.planned_s(VALIDATE_MIXED) + timeline.test_s)
        if spare_s is None:
            return wanted
        stepping_s = spare_s / runs_left - self.search.context.machine.run_start_s
        return max(self._plan.fewest_steps, min(wanted, int(stepping_s / layout.step_s)))

    def _warn(self, text: str) -> None:
        log.warning("%s", text)
        self.search.caveats.append(text)

    @property
    def _plan(self) -> MixedPlan:
        return MixedPlan(self.search.context)
