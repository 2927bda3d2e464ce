"""Samples a few answers from a pipeline's models to choose the length limits.

A model's files do not show whether it thinks, since it may have learned that as plain text.
"""

import statistics
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from megadistill.config.data import FileSource
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.sources import source_records
from megadistill.data.tokens.thoughts import split_thought
from megadistill.inference.model_argument import ModelArgument
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.shards import KnownFile, Shard
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.sizes import ROOM_FACTOR, reasoning_style, wordy_tokens
from megadistill.recipes.pipeline.hardware.machine import Machine, shard_maker
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts
from megadistill.recipes.pipeline.scores.metric_checks import reject_memorization
from megadistill.recipes.pipeline.stages import measuring
from megadistill.recipes.pipeline.stages.measuring import Prompts, SampledResponse
from megadistill.recipes.pipeline.stages.prompt_parts import divided, planned_parts, stored_parts
from megadistill.recipes.pipeline.stages.shard_groups import grouped
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Phase
from megadistill.trainer.planning.lengths import Lengths

LENGTHS = "lengths"
"""The name of the stage, and of its stored result."""
TITLE = "Measuring the length of a few answers"
REFERENCE_ROWS = 200
THOUGHT_FACTOR = 2.0
ANSWER_FACTOR = 1.5
END_TOKENS = 8
"""A limit is the longest sampled length times one of these factors, plus a few tokens."""
LOOPING_SHARE = 0.25
"""Up to this share of the samples may never end. They count as loops, and raise no limit."""
EXTRACTING_METRICS = (
    "numeric",
    "regex",
    "json_fields",
    "multiple_choice",
    "math_result",
    "verdict",
    "sql",
    "code",
    "tool_calls",
    "entities",
    "per_row",
    "custom",
)
"""The metrics under which a wordy answer can be right, so even the base model's must end."""


@dataclass(frozen=True, slots=True)
class Thoughts:
    """The lengths of the thoughts on one kind of prompts, in tokens, or 0 if no model thinks."""

    mean: float = 0.0
    limit: int = 0
    """The length limit of a thought before an answer that is scored."""

    @property
    def usual(self) -> int:
        """A limit that covers most thoughts, which is enough for training."""
        return min(self.limit, round(ROOM_FACTOR * self.mean))


@dataclass(frozen=True, slots=True, kw_only=True)
class SampledLengths:
    """The lengths of the sampled thoughts and answers. The defaults raise no limit."""

    domain: Thoughts = Thoughts()
    general: Thoughts = Thoughts()
    reasoning: Thoughts = Thoughts()
    """The base model's thoughts on reasoning problems. It may not think on ordinary prompts."""
    answer_limit: int = 0
    """The length limit of a domain answer, without its thought."""
    response_mean: float = 0.0
    """The mean length of a domain response with its thought, if the model in question reasons.

    That model is the specialist in `recover`, and the base model in `specialize`.
    """
    is_wordy: bool = False
    """Whether the specialist reasons without markers, in answers far longer than the references."""
    caveats: tuple[str, ...] = ()

    @property
    def usual_thought(self) -> int:
        """The length limit of the thought in a response that is fitted or trained on."""
        return max(self.domain.usual, self.general.usual, self.reasoning.usual)

    @property
    def reasoning_room(self) -> int:
        """The tokens to reserve for a thought, or for a wordy specialist's unmarked reasoning."""
        return max(self.usual_thought, round(ROOM_FACTOR * self.response_mean) * self.is_wordy)


def stored_lengths(workspace: Workspace) -> SampledLengths:
    """Return the result of `sample_lengths`."""
    return workspace.decision(LENGTHS, SampledLengths) or SampledLengths()


def sample_lengths(
    workspace: Workspace,
    machine: Machine,
    domain: Domain,
    general: Domain,
    later_s: float | None,
    reasoning: Path | None = None,
) -> Generator[Phase, None, SampledLengths]:
    """Let each model answer a few validation rows. Raises `ValueError` if most thoughts are cut.

    `reasoning` is a file of further prompts for the base model.
    """
    sample = _LengthSample(workspace, machine, domain, general, reasoning)
    if workspace.has_decided(LENGTHS):  # Other hardware must not sample again.
        yield Phase(TITLE, [], sample.seconds, later_s)
    else:
        parts = stored_parts(workspace, LENGTHS, sample.parts)
        shards = divided(sample.shards.values(), parts)
        workers = machine.workers if machine.on_gpu else 1  # Startup takes most of the time.
        shards = grouped(shards, workers=workers, can_reload=machine.can_reload)
        stage = workspace.stage(LENGTHS, shards, concurrency=workers)
        yield Phase(TITLE, [stage], sample.seconds, later_s)
        responses = {
            role: measuring.read_responses(stage.upstream(divided([shard], parts)))
            for role, shard in sample.shards.items()
        }
        lengths = sample.lengths(responses)
        texts = {
            name: [one.text for one in answers]
            for name, answers in responses.get("specialist", {}).items()
        }
        if "trained" in texts:
            reject_memorization(domain, texts["trained"], texts["domain"])
        workspace.store(LENGTHS, lengths)
        for kind in ("domain", "general", "reasoning"):
            thoughts = getattr(lengths, kind)
            if thoughts.mean:
                say(
                    f"  Thoughts on {kind} prompts average {thoughts.mean:,.0f} tokens, including "
                    f"any that never end, and get room for {thoughts.limit:,}."
                )
    return stored_lengths(workspace)


def assumed_lengths(workspace: Workspace, machine: Machine, domain: Domain) -> SampledLengths:
    """Return lengths for an estimate: thoughts that use a quarter of `thought_tokens`, if set."""
    wanted = workspace.config.thought_tokens or 0
    limit = min(wanted, machine.max_context)
    thoughts = Thoughts(min(wanted / 4, limit / 2), limit)
    mean = thoughts.mean and thoughts.mean + domain.answer_tokens.mean
    return SampledLengths(domain=thoughts, general=thoughts, response_mean=mean)


class _LengthSample:
    """The shards that sample the answers, and the limits that follow from them."""

    def __init__(
        self,
        workspace: Workspace,
        machine: Machine,
        domain: Domain,
        general: Domain,
        reasoning: Path | None,
    ):
        config = self._config = workspace.config
        self._machine = machine
        self._domain = domain
        longest = max(domain.prompt_tokens.p95, general.prompt_tokens.p95)
        longest = min(longest, config.max_prompt_tokens or longest)
        self._prompt_tokens = min(longest + 32, machine.max_context // 2)
        room = machine.max_context - self._prompt_tokens - 1
        self._answer_cap = min(
            config.answer_tokens or machine.defaults.max_answer_tokens, room // 4
        )
        self._wanted_cap = config.thought_tokens or machine.defaults.max_thought_tokens
        self._thought_cap = min(self._wanted_cap, room - self._answer_cap)
        # Token F1 can rank models by the start of their answers. The other metrics need the end.
        kind = domain.metric.kind if domain.has_answers and domain.metric else "token_f1"
        self._whole = {"specialist": kind != "token_f1", "base": kind in EXTRACTING_METRICS}
        self._wordy_tokens = wordy_tokens(domain.answer_tokens.mean)
        files = {"domain": domain.validation.path}
        others = {"general": general.validation.path}
        if reasoning is not None:
            others["reasoning"] = reasoning
        self.shards = {"base": self._shard("base", config.base, files | others)}
        if isinstance(config, RecoverConfig):
            trained = {"trained": domain.train.path} if domain.may_be_facts else {}
            self.shards["specialist"] = self._shard(
                "specialist", config.specialist, files | trained
            )
        prompts = len(files | others) * machine.defaults.length_rows
        self.parts = planned_parts(machine, machine.workers // len(self.shards), prompts)

    @property
    def seconds(self) -> float:
        """The modeled duration, if no model thinks."""
        limit = self._answer_cap if self._whole["base"] else 2 * measuring.OPENING_TOKENS
        lengths = Lengths(prompt=self._domain.prompt_tokens.mean, response=limit, longest=limit)
        work_s = self._machine.generation_s(
            2 * self._machine.defaults.length_rows, lengths, self.parts
        )
        return self._machine.group_s(len(self.shards), work_s)

    def lengths(
        self, responses: Mapping[str, Mapping[str, Sequence[SampledResponse]]]
    ) -> SampledLengths:
        """Derive the limits from each model's responses to each kind of prompts."""
        on_domain = {role: sets["domain"] for role, sets in responses.items()}
        on_general = responses["base"]["general"]
        main = "specialist" if "specialist" in responses else "base"
        for role, kind in ((main, "domain"), ("base", "general")):
            if (problem := self._truncation_problem(role, kind, responses[role][kind])) is not None:
                raise ValueError(f"{problem} {self._advice()}")
        caveat = self._truncation_problem("base", "domain", on_domain["base"])
        lengths = [len(one.token_ids) for one in on_domain[main]]
        num_thinking = sum(_thought_length(one) > END_TOKENS for one in on_domain[main])
        wordy_limit = self._wordy_tokens if self._can_be_wordy(main) else 0
        style = reasoning_style(lengths, num_thinking, wordy_limit)
        return SampledLengths(
            domain=self._with_references(self._thoughts(list(on_domain.values()))),
            general=self._thoughts([on_general]),
            reasoning=self._thoughts([responses["base"].get("reasoning", ())]),
            answer_limit=max(
                self._answer_limit(answers) * self._whole[role]
                for role, answers in on_domain.items()
            ),
            response_mean=statistics.fmean(lengths) if style else 0.0,
            is_wordy=style == "wordy",
            caveats=(f"{caveat} Its domain score is too low.",) if caveat else (),
        )

    def _shard(self, role: str, path: str, files: Mapping[str, Path]) -> Shard[Any]:
        prompts = {
            name: Prompts(
                file=KnownFile.of(file),
                count=self._machine.defaults.length_rows,
                max_tokens=self._thought_cap + self._answer_cap,
                thought_tokens=self._thought_cap,
            )
            for name, file in files.items()
        }
        context = self._prompt_tokens + self._thought_cap + self._answer_cap + 1
        served = self._machine.served(path, context)
        model = ModelArgument.of(role, served)
        whole = ("domain",) if self._whole[role] or self._can_be_wordy(role) else ()
        arguments = measuring.LengthProbeArguments(
            model=model,
            date=self._config.date,
            gpu=self._machine.on_gpu,
            prompts=prompts,
            whole=tuple(files) if "trained" in files else whole,
        )
        make = shard_maker(self._machine)
        return make(f"answers of {role}", measuring.probe, arguments, model.gpus)

    def _can_be_wordy(self, role: str) -> bool:
        """Return whether a model's answers have room to be much longer than the references."""
        has_room = self._wordy_tokens < self._answer_cap
        return role == "specialist" and self._domain.has_answers and has_room

    def _is_truncated(self, response: SampledResponse) -> bool:
        return response.is_thinking or response.thought_tokens > self._thought_cap

    def _thoughts(self, samples: Sequence[Sequence[SampledResponse]]) -> Thoughts:
        """Choose a limit that covers every model's thoughts. `samples` has one entry per model."""
        thinking = [one for one in samples if any(r.thought_tokens for r in one)]
        mean = limit = 0.0
        for responses in thinking:
            lengths = [one.thought_tokens for one in responses if not self._is_truncated(one)]
            mean = max(mean, statistics.fmean(map(_thought_length, responses)))
            limit = max(limit, _limit(lengths, len(responses), THOUGHT_FACTOR, self._thought_cap))
        return Thoughts(mean, self._thought_cap if self._config.thought_tokens else int(limit))

    def _with_references(self, sampled: Thoughts) -> Thoughts:
        """Raise the limit to cover the references' thoughts, which `specialize` will teach."""
        if isinstance(self._config, RecoverConfig):
            return sampled
        path = str(self._domain.validation.path)
        thoughts = [
            one.answer_fields.get("reasoning_content") or split_thought(one.raw_answer).thought
            for one in islice(source_records(FileSource(path=path)), REFERENCE_ROWS)
        ]
        if not any(thoughts):
            return sampled
        tokenizer = load_tokenizer(self._config.base)
        counts = TokenCounts.of([len(tokenizer.encode(text or "")) for text in thoughts], [])
        limit = self._config.thought_tokens or round(THOUGHT_FACTOR * counts.p95) + END_TOKENS
        return Thoughts(max(sampled.mean, counts.mean), max(sampled.limit, limit))

    def _answer_limit(self, responses: Sequence[SampledResponse]) -> int:
        answered = [one for one in responses if not self._is_truncated(one)]
        lengths = [one.answer_tokens for one in answered if one.ended]
        return _limit(lengths, len(answered), ANSWER_FACTOR, self._answer_cap) if answered else 0

    def _truncation_problem(
        self, role: str, kind: str, responses: Sequence[SampledResponse]
    ) -> str | None:
        """Describe a model whose thoughts mostly exceed the limit, or return None."""
        count = sum(map(self._is_truncated, responses))
        if 2 * count <= len(responses):
            return None
        return (
            f"The {'base model' if role == 'base' else role} was still thinking after "
            f"{self._thought_cap:,} tokens on {count} of {len(responses)} {kind} prompts."
        )

    def _advice(self) -> str:
        machine = self._machine
        if self._thought_cap == self._wanted_cap:
            more = f"Add thought_tokens={4 * self._thought_cap} to the command to give it more room"
        elif machine.max_context < machine.max_positions:
            more = "There is no GPU memory for more. Use more or larger GPUs"
        else:
            more = f"Its context of {machine.max_positions:,} tokens has no more room. Check it"
        return (
            f"Its answers cannot be scored. {more}, or add enable_thinking=false if its chat "
            "template can turn thinking off."
        )


def _thought_length(response: SampledResponse) -> int:
    """Count a thought's tokens. An empty one is short, however many tokens its markers take."""
    parts = split_thought(response.text)
    is_empty = parts.thought is not None and not parts.is_thinking
    return min(response.thought_tokens, END_TOKENS) if is_empty else response.thought_tokens


def _limit(lengths: Sequence[int], total: int, factor: float, cap: int) -> int:
    """Return a length limit, given the `lengths` of those of `total` samples that ended."""
    if len(lengths) < (1 - LOOPING_SHARE) * total:
        return cap
    return min(cap, round(factor * max(lengths)) + END_TOKENS)
