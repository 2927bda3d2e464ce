"""The short distillation that follows a fit, and makes the model work in conversations.

It minimizes the forward KL on the start of fixed answers, so the student samples nothing.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

from megadistill.config.pipelines import PipelineConfig
from megadistill.data.records import Record
from megadistill.data.tokens.template import TOOLS
from megadistill.launch.workflow.shards import KnownFile, Shard
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.comparison import sample_shard
from megadistill.pipelines.context import Context
from megadistill.pipelines.machine import TrainingLayout
from megadistill.pipelines.measuring import Prompts, SampledResponse, read_responses
from megadistill.pipelines.recover.ability_files import load_templates
from megadistill.pipelines.recover.conversation_rows import (
    TEACHER_CONTEXT,
    UNKNOWN,
    domain_turns,
    general_prompts,
    paired_rows,
    shortened,
    with_response,
    write_rows,
)
from megadistill.pipelines.recover.distillation import (
    WARMUP_STEPS,
    BatchSizes,
    Passes,
    central_rate,
)
from megadistill.pipelines.run_configs import run_tree
from megadistill.planning.estimate import Lengths
from megadistill.prepare.contexts import GIVEN_SHARE, ROWS_PER_CONTEXT, PairedRow
from megadistill.prepare.contexts.modes import in_mode
from megadistill.support.hashing import content_hash

DECISION = "conversation-rows"
RATE_FACTOR = 0.3
"""The factor on the learning rate. A higher one blurs the domain skill that the fit has kept."""
DOMAIN_SCALE = 2.0
"""The weight of the domain loss, relative to the general loss."""
CONTEXT_TOKENS = 20
TOOL_TOKENS = 30
DOMAIN_TURNS = 0.3
"""The mean size of a context: its own tokens, its tools' if they are shown, and its domain rows."""
ROOM_TOKENS = 768
"""The room for a context, beyond the length limit of a prompt."""
DOMAIN_FACTOR = 3
"""The trained start of a domain answer, as a multiple of a general answer's."""
MIN_PART = 512
"""The fewest prompts for which it pays to start another engine."""
ON_POLICY_ROWS = 4096
"""The fewest rows of each side that an on-policy run draws from."""
MAX_DRAWN_ROWS = 100_000
"""On GPUs, both sides have a row for each general draw of that run, up to this many."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RowSizes:
    """The sizes of the rows. They are stored, so that other hardware samples none again."""

    counts: dict[str, int]
    answer_tokens: dict[str, int]
    """The number of rows of each branch, and the trained start of their answers."""
    engines: int


@dataclass(frozen=True)
class ConversationRun:
    """The rows and the config of the run."""

    context: Context
    specialist: str
    max_steps: int
    """The number of steps that get rows of their own. A longer run repeats them."""
    is_direct: bool = False
    """Whether the domain rows turn thinking off, because another branch teaches their thoughts."""
    generated: KnownFile | None = None
    """General prompts that the base model has written."""

    @property
    def batch(self) -> dict[str, int]:
        """The rows of each branch in one step."""
        rows = ROWS_PER_CONTEXT * self.context.machine.defaults.contexts_per_step
        abilities = self.context.abilities.beside(rows // 3)
        return {"general": rows, "domain": rows} | ({"abilities": abilities} if abilities else {})

    def answers_stage(self) -> ShardedStage:
        """Create the stage in which the teachers write the answers that the rows lack."""
        workers = self.context.machine.workers
        name = "direct-answers" if self.is_direct else "fixed-answers"
        return self.context.workspace.stage(name, self._shards, concurrency=workers)

    def answers_s(self) -> float:
        """Estimate the duration of `answers_stage`."""
        machine, sizes = self.context.machine, self._planned_sizes()
        general = [count for name, count in sizes.counts.items() if name != "domain"]
        seconds = 0.0
        for name, count in sizes.counts.items():
            if name != "domain" or self._samples_domain:
                parts = _num_parts([count] if name == "domain" else general, sizes)
                seconds += machine.generation_s(math.ceil(count / parts), self._lengths(name))
        return machine.shards_s(1 + self._samples_domain, 0.0) + seconds

    def layout(self) -> TrainingLayout | None:
        """Find the run's layout, or return None if none fits in memory."""
        parts = [(rows, self._lengths(name)) for name, rows in self.batch.items()]
        total = sum(self.batch.values())
        lengths = Lengths(
            prompt=sum(rows * one.prompt for rows, one in parts) / total,
            response=sum(rows * one.response for rows, one in parts) / total,
            longest=max(one.longest for _, one in parts),
            prefix=sum(rows * one.prefix for rows, one in parts) / total,
        )
        tree = self._tree(dict.fromkeys(self.batch, self.context.domain.train.path))
        try:
            return self.context.machine.training_layout(tree, lengths, may_adapt=True)
        except ValueError:
            return None

    def tree(self, name: str, start: str, steps: int, layout: TrainingLayout) -> dict[str, Any]:
        """Write the rows, once `answers_stage` is done, and return the config of a run."""
        rate = RATE_FACTOR * central_rate(self.context.machine, layout)
        tree = self.branches_tree()
        tree["checkpoint"]["every"] *= 5  # Saving takes as long as several of these short steps.
        return tree | {
            "name": name,
            "steps": steps,
            "student": {"path": start},
            "optimizer": {
                "lr": self._config.learning_rate or float(f"{rate:.1e}"),
                "warmup_steps": min(WARMUP_STEPS, steps - 1),
                "decay": "linear",
            },
        }

    def branches_tree(self) -> dict[str, Any]:
        """Do what `tree` does, but without the run's name, length and optimizer."""
        return self._tree(self._answered_files())

    def passes(self, steps: int) -> Passes:
        """Count the passes of a run of this length."""
        draws = {name: steps * rows for name, rows in self.batch.items()}
        return self._passes(draws, self._sizes.counts, len(self._used_domain))

    def on_policy_passes(self, batch: BatchSizes, steps: int, *, has_contexts: bool) -> Passes:
        """Count those of an on-policy run, which `has_contexts` if `add_contexts` changed it."""
        draws = {"general": steps * batch.ordinary, "domain": steps * batch.domain}
        if not has_contexts:
            return self._passes(draws, draws, self.context.domain.train.count, given_share=1.0)
        rows = {name: self._file(f"{name}-prompts").read_bytes().count(b"\n") for name in draws}
        return self._passes(draws, rows, len(self._domain))

    def add_contexts(self, tree: dict[str, Any]) -> None:
        """Change an on-policy run's config so that its prompts are in conversations too."""
        counts = {"general": 2 * self.context.general.train.count, "domain": len(self._domain)}
        draws = tree["steps"] * tree["algorithm"]["schedule"]["shares"]["general"]
        drawn = min(draws, MAX_DRAWN_ROWS) if self.context.machine.on_gpu else 0
        for name, count in counts.items():
            if not (file := self._file(f"{name}-prompts")).exists():
                rows = self._paired_rows(self._answered_domain(), self._domain)[name]
                write_rows(file, islice(rows, max(count, drawn, ON_POLICY_ROWS)))
            source = {"kind": "file", "path": str(file)}
            tree["data"]["pools"][name] = {"sources": [source], "turns": "last"}
            tree["algorithm"]["branches"][name]["teacher_context"] = dict(TEACHER_CONTEXT)

    def _passes(
        self,
        draws: Mapping[str, int],
        rows: Mapping[str, int],
        domain_prompts: int,
        given_share: float = GIVEN_SHARE,
    ) -> Passes:
        """Count the passes over the prompts, or over the `rows` if those are repeated more."""
        prompts = {
            "general": len(general_prompts(self.context, self.generated)),
            "domain": domain_prompts,
        }
        passes = {}
        for name, share in (("general", given_share), ("domain", 1.0)):
            repeats = draws[name] / rows[name]
            passes[name] = max(share * draws[name] / prompts[name], repeats if repeats > 1 else 0)
        return Passes(
            general=passes["general"],
            general_prompts=prompts["general"],
            domain=passes["domain"],
            domain_prompts=domain_prompts,
        )

    def _tree(self, files: Mapping[str, Path]) -> dict[str, Any]:
        config, batch = self._config, self.batch
        tree = run_tree(
            self.context.machine, files, prompt_tokens=self._prompt_tokens, response_tokens=None
        )
        for pool in tree["data"]["pools"].values():
            # In order, both sides of a step have the same few contexts, and can share them.
            pool |= {"turns": "last", "shuffle": False}
        tree["batch"]["size"] = sum(batch.values())
        tree["student"] = {"path": self.specialist}
        tree["teachers"] = {
            "general": {"path": config.base, "chat_template": "own"},
            "domain": {"path": self.specialist},
        }
        branches = {
            name: {
                "pool": name,
                "teacher": "domain" if name == "domain" else "general",
                "scale": DOMAIN_SCALE if name == "domain" else rows / batch["general"],
                "fixed": {"share": 1.0},
            }
            | ({} if name == "abilities" else {"teacher_context": dict(TEACHER_CONTEXT)})
            for name, rows in batch.items()
        }
        tree["algorithm"] = {
            "kind": "mopd",
            "branches": branches,
            "schedule": {"kind": "mixed", "shares": batch},
            "loss": {"kind": "forward_kl"},
        }
        return tree

    def _answered_files(self) -> dict[str, Path]:
        sizes = self._sizes
        files = {name: self._file(name) for name in sizes.counts}
        if all(file.exists() for file in files.values()):
            return files
        template = load_templates(self.context.machine)[0]
        earlier = self._answered_domain()
        domain = [shortened(one, sizes.answer_tokens["domain"], template) for one in earlier]
        rows = self._paired_rows(earlier, domain)
        for name, file in files.items():
            pairs = list(islice(rows[name], sizes.counts[name]))
            if name != "domain":
                pairs = [
                    replace(pair, student=with_response(pair.student, response, template))
                    for pair, response in zip(pairs, self._responses(name), strict=True)
                ]
            write_rows(file, pairs)
        return files

    def _paired_rows(
        self, earlier: Sequence[Record], domain: Sequence[Record]
    ) -> dict[str, Iterator[PairedRow]]:
        rows = paired_rows(self.context, earlier, domain, self.generated)
        if not self.is_direct:
            return rows
        # General rows have both modes, or the model would choose its teacher by the switch.
        general = (_in_mode(pair, thinks=n % 2 == 0) for n, pair in enumerate(rows["general"]))
        direct = (_in_mode(pair, thinks=False) for pair in rows["domain"])
        return rows | {"general": general, "domain": direct}

    def _answered_domain(self) -> list[Record]:
        records = self._used_domain
        if not self._samples_domain:
            return records
        template = load_templates(self.context.machine)[0]
        pairs = zip(records, self._responses("domain"), strict=True)
        return [with_response(record, response, template) for record, response in pairs]

    def _responses(self, name: str) -> list[SampledResponse]:
        stage = self.answers_stage()
        outputs = (read_responses(stage.upstream([shard])) for shard in stage.shards)
        return [response for output in outputs for response in output.get(name, ())]

    @cached_property
    def _shards(self) -> list[Shard[Any]]:
        machine, sizes = self.context.machine, self._sizes
        domain = self._used_domain
        # Only a follow-up shows the base model a domain answer. If that is not known yet, the
        # sampled text is a little off the subject, but the teacher scores it after the real one.
        rows = self._paired_rows(domain, domain)
        general = {
            name: [pair.teacher for pair in islice(rows[name], count)]
            for name, count in sizes.counts.items()
            if name != "domain"
        }
        work = [("base", self._config.base, general)]
        if self._samples_domain:
            work.append(("specialist", self.specialist, {"domain": domain}))
        length = self._prompt_tokens + max(sizes.answer_tokens.values()) + 1
        shards = []
        for model, path, sets in work:
            parts = _num_parts([len(records) for records in sets.values()], sizes)
            for part in range(parts):
                prompts = {name: self._prompts(name, sets[name], part, parts) for name in sets}
                shards.append(sample_shard(machine, model, machine.served(path, length), prompts))
        return shards

    def _prompts(self, name: str, records: Sequence[Record], part: int, parts: int) -> Prompts:
        some = records[part * len(records) // parts : (part + 1) * len(records) // parts]
        if not (file := self._file(f"{name}-questions-{part}")).exists():
            write_rows(file, (PairedRow(replace(one, answer=None), one) for one in some))
        max_tokens = self._sizes.answer_tokens[name]
        return Prompts(file=KnownFile.of(file), count=len(some), max_tokens=max_tokens)

    def _file(self, name: str) -> Path:
        abilities = [file.name for file in self.context.abilities.files]
        inputs = [asdict(self._sizes), abilities, self._samples_domain]
        version = content_hash([*inputs, self.generated.content] if self.generated else inputs)[:8]
        kind = "direct" if self.is_direct else "conversation"
        return self.context.workspace.data / f"{kind}-{name}-{version}.jsonl"

    @cached_property
    def _sizes(self) -> RowSizes:
        return self.context.workspace.decided(DECISION, RowSizes, self._planned_sizes)

    def _planned_sizes(self) -> RowSizes:
        return RowSizes(
            counts={name: rows * self.max_steps for name, rows in self.batch.items()},
            answer_tokens={name: self._answer_tokens(name) for name in self.batch},
            engines=self.context.machine.workers,
        )

    def _answer_tokens(self, name: str) -> int:
        machine = self.context.machine
        tokens = machine.defaults.fixed_answer_tokens * (1 if name == "general" else DOMAIN_FACTOR)
        thought = min(self.context.lengths.usual_thought, machine.defaults.response_tokens)
        return min(self._config.max_tokens or tokens + thought, machine.max_context // 4)

    def _lengths(self, name: str) -> Lengths:
        context = self.context
        domain = context.domain
        limit = self._answer_tokens(name)
        prefix = min(domain.prefix_tokens, context.general.prefix_tokens)
        if name == "abilities":
            prompt = context.abilities.mean_tokens
            return Lengths(prompt=prompt, response=0.8 * limit, longest=limit, prefix=prefix)
        row_tokens = domain.prompt_tokens.mean - prefix + domain.answer_tokens.mean
        added = CONTEXT_TOKENS + DOMAIN_TURNS * row_tokens
        added += 0 if TOOLS in load_templates(context.machine)[0].ignored else TOOL_TOKENS
        rows = domain if name == "domain" else context.general
        return Lengths(
            prompt=rows.prompt_tokens.mean + added,
            response=min(context.response_tokens, limit) if name == "domain" else limit,
            longest=limit,
            prefix=prefix + added * (1 - 1 / ROWS_PER_CONTEXT),
        )

    @cached_property
    def _domain(self) -> list[Record]:
        return domain_turns(self.context)

    @property
    def _used_domain(self) -> list[Record]:
        count = self._sizes.counts["domain"]
        if self._samples_domain:
            return [
                replace(r, answer=UNKNOWN) if r.answer is None else r for r in self._domain[:count]
            ]
        return [record for record in self._domain if record.answer is not None][:count]

    @property
    def _samples_domain(self) -> bool:
        """Whether many references are missing, or they lack the specialist's thoughts."""
        domain = self.context.domain
        is_unanswered = 4 * domain.num_unanswered > domain.train.count
        return is_unanswered or self.context.lengths.response_mean > 0

    @property
    def _prompt_tokens(self) -> int:
        context = self.context
        wanted = max(context.sizes.prompt_tokens + ROOM_TOKENS, context.abilities.longest)
        return min(wanted, context.machine.max_context // 2)

    @property
    def _config(self) -> PipelineConfig:
        return self.context.workspace.config


def _in_mode(pair: PairedRow, *, thinks: bool) -> PairedRow:
    return PairedRow(in_mode(pair.student, thinks=thinks), in_mode(pair.teacher, thinks=thinks))


def _num_parts(counts: Sequence[int], sizes: RowSizes) -> int:
    """Count the engines for one model's sets of prompts. Each engine gets some of every set."""
    return max(1, min(sizes.engines, max(counts) // MIN_PART, *counts))
