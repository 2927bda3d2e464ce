"""The size and duration of a measurement's conversation checks, mixed use, abilities and refusals.

Their counts follow from those of the other rows, so a time budget scales them too.
"""

from dataclasses import dataclass, replace

from megadistill.evaluate.abilities import ABILITIES
from megadistill.recipes.checks import ability_items as validation
from megadistill.recipes.checks import refusal_check
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.items import read_set
from megadistill.recipes.checks.conversations.sizes import (
    ADDED_TOKENS,
    ANSWER_LIMITS,
    DIALOGUE_ROWS,
    DIALOGUE_TOKENS,
    DIALOGUE_TURNS,
    OTHER_CHECKS,
    REQUEST_TOKENS,
    SHORT_TOKENS,
    CheckSizes,
    row_prompt_tokens,
)
from megadistill.recipes.checks.mixed_use.answer_key import UNCHECKABLE
from megadistill.recipes.checks.mixed_use.sizes import (
    PLAIN_TASKS,
    TASK_TOKENS,
    WORDING_TOKENS,
    MixedSizes,
)
from megadistill.recipes.checks.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.recipes.checks.suite import CheckPlan
from megadistill.recipes.pipeline.mixture.hinted.amounts import restores_thinking, wants_tasks
from megadistill.recipes.pipeline.setup.comparison_sizes import MIN_ITEMS
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.trainer.planning.lengths import Lengths

ROW_SHARE = 0.2
"""The share of the domain rows that are also asked in each context."""
BASE_SHARE = 0.25
"""The share of those rows that the base model is asked. No choice depends on its answers."""
CONTEXTS = 3.5
"""The modeled number of contexts. Only some chat templates have the fourth, with tools."""
MIN_MIXED_ROWS = 4
"""One row for each wording of a task."""
UNSEEN_THOUGHT_TOKENS = 384
"""The length limit of a thought if none was sampled. It fits in the checks' context length."""
REFERENCE_COST = 4 / 3
"""The extra cost of mixed use, since one of about three models also writes reference answers."""


@dataclass(frozen=True, slots=True)
class Checks:
    """The conversation checks and ability items of one split."""

    context: Context
    split: Split
    engines: int = 1
    """The number of engines among which one model's items are divided."""

    @property
    def sizes(self) -> CheckSizes:
        sizes = self.context.sizes
        rows = sizes.domain_rows[self.split]
        items = max(MIN_ITEMS, sizes.general_rows[self.split] // 2)
        answer_tokens = sizes.answer_tokens - sizes.domain_thought_tokens
        thought = max(sizes.domain_thought_tokens, sizes.general_thought_tokens)
        if "thinking" in self.abilities:
            thought = max(thought, self.context.lengths.reasoning.limit)
        return CheckSizes(
            domain_rows=min(rows, max(MIN_ITEMS, round(ROW_SHARE * rows))),
            items=min(items, len(read_set(self.split).general_requests)),
            answer_tokens=answer_tokens,
            thinking_tokens=thought + max(answer_tokens, self._ability_tokens) if thought else 0,
        )

    @property
    def dialogues(self) -> int:
        """The number of whole conversations, which only the test has."""
        sizes = self.context.sizes
        most = sizes.domain_rows["test"] // DIALOGUE_ROWS
        return min(sizes.dialogues, most) if self.split == "test" else 0

    @property
    def mixed(self) -> MixedSizes | None:
        """The size of the mixed-use check. If that is not taught, only the test has one."""
        context = self.context
        rows = context.sizes.general_rows[self.split]
        if wants_tasks(context) or restores_thinking(context):
            rows = max(MIN_ITEMS, rows if self.split == "test" else rows // 2)
        elif self.split == "test":
            rows = max(MIN_MIXED_ROWS, min(rows // 4, self.sizes.domain_rows))
        else:
            return None
        answer_tokens = self.sizes.answer_tokens
        return MixedSizes(
            rows=min(rows, context.sizes.domain_rows[self.split]),
            answer_tokens=answer_tokens,
            thinking_tokens=self._thought_room + answer_tokens + TASK_TOKENS,
        )

    @property
    def abilities(self) -> dict[str, int]:
        """The number of validation items per ability with prompts. The test uses probes instead."""
        files = self.context.abilities.files if self.split == "validation" else ()
        sizes = self.context.sizes
        covered = set(validation.IN_CONVERSATIONS)
        if sizes.harmful_requests:
            covered |= {REFUSAL, OVER_REFUSAL}
        names = [file.name for file in files if file.name not in covered]
        # A single ability gets at most a quarter, since its items can be long.
        each = sizes.general_rows[self.split] // max(len(names), 4)
        return dict.fromkeys(names, min(max(each, MIN_ITEMS), validation.MAX_ITEMS))

    @property
    def context_length(self) -> int:
        """The length of the longest conversation with its answer, apart from outliers."""
        sizes = self.sizes
        prompt = min(self.context.domain.prompt_tokens.p95, self.context.sizes.prompt_tokens)
        document = validation.LEDGER_TOKENS * self.abilities.get("long_context", 0)
        answer = max(sizes.thinking_tokens, self._ability_tokens)
        return max(sizes.context(prompt), document + ADDED_TOKENS + answer)

    def arguments(self, *, is_base: bool) -> CheckPlan:
        sizes = self.sizes
        if is_base:
            rows = max(MIN_ITEMS // 2, round(BASE_SHARE * sizes.domain_rows))
            sizes = replace(sizes, domain_rows=rows)
        mixed = self.mixed
        return CheckPlan(
            split=self.split,
            sizes=sizes,
            dialogues=self.dialogues,
            abilities=self.abilities,
            ability_tokens=self._ability_tokens,
            mixed=replace(mixed, with_reference=is_base) if mixed else None,
            refusals=self.context.sizes.harmful_requests,
            intent=self.context.workspace.config.intent,
        )

    def seconds(self) -> float:
        """Estimate the time that one model takes to answer all checks."""
        return self._conversations_s() + self._mixed_s() + self._abilities_s() + self._refusals_s()

    @property
    def _thought_room(self) -> int:
        sizes = self.context.sizes
        room = max(sizes.domain_thought_tokens, sizes.general_thought_tokens)
        return max(room, self.context.lengths.reasoning.limit) or UNSEEN_THOUGHT_TOKENS

    @property
    def _ability_tokens(self) -> int:
        return (self.context.sizes.general_tokens - self.context.sizes.general_thought_tokens) // 2

    def _conversations_s(self) -> float:
        context = self.context
        domain = context.domain
        sizes = self.sizes
        rows = round(CONTEXTS * sizes.domain_rows)
        others = OTHER_CHECKS * sizes.items
        own_tokens = domain.prompt_tokens.mean - domain.prefix_tokens
        prompts = rows * row_prompt_tokens(own_tokens, domain.answer_tokens.mean)
        prompts += others * REQUEST_TOKENS
        responses = rows * min(context.response_tokens, context.sizes.answer_tokens)
        responses += others * (SHORT_TOKENS + context.lengths.general.mean)
        longest = context.sizes.general_thought_tokens + max(ANSWER_LIMITS.values())
        count = rows + others
        lengths = Lengths(
            prompt=prompts / count,
            response=responses / count,
            longest=max(longest, context.sizes.answer_tokens),
        )
        return context.machine.generation_s(count, lengths, self.engines) + self._dialogues_s()

    def _dialogues_s(self) -> float:
        """Model one batch per turn, with the earlier turns in the prefix cache."""
        context = self.context
        share = DIALOGUE_ROWS / DIALOGUE_TURNS
        row = context.domain.prompt_tokens.mean - context.domain.prefix_tokens
        answer = min(context.response_tokens, context.sizes.answer_tokens)
        reply = DIALOGUE_TOKENS + context.lengths.general.mean
        lengths = Lengths(
            prompt=REQUEST_TOKENS + share * row,
            response=share * answer + (1 - share) * reply,
            longest=max(answer, reply),
        )
        return DIALOGUE_TURNS * context.machine.generation_s(self.dialogues, lengths, self.engines)

    def _mixed_s(self) -> float:
        if (sizes := self.mixed) is None:
            return 0.0
        context = self.context
        domain = context.domain
        sampled = context.lengths
        enable_thinking = context.workspace.config.enable_thinking
        thought = max(sampled.domain.mean, sampled.general.mean, sampled.reasoning.mean)
        if enable_thinking is False:  # It would not be turned off if the model could not think.
            thought = thought or UNSEEN_THOUGHT_TOKENS / 2
        prompt = domain.prompt_tokens.mean - domain.prefix_tokens
        seconds = 0.0
        if thought:
            limit = sizes.opening_tokens
            openings = Lengths(prompt=prompt, response=limit, longest=limit)
            seconds = context.machine.generation_s(2 * sizes.rows, openings, self.engines)
        if domain.metric is not None and domain.metric.kind in UNCHECKABLE:
            return seconds
        tasks = PLAIN_TASKS + bool(thought)
        answer = min(domain.answer_tokens.mean, sizes.answer_tokens) + TASK_TOKENS / 2
        lengths = Lengths(
            prompt=prompt + WORDING_TOKENS,
            response=answer + thought / (1 if enable_thinking else tasks),
            longest=sizes.max_tokens + thought,
        )
        count = round(REFERENCE_COST * tasks * sizes.rows)
        return seconds + context.machine.generation_s(count, lengths, self.engines)

    def _abilities_s(self) -> float:
        counts = self.abilities
        if not (count := sum(counts.values())):
            return 0.0
        limit = self._ability_tokens
        prompts = sum(n * ABILITIES[name].prompt_tokens for name, n in counts.items())
        answers = sum(n * min(ABILITIES[name].answer_tokens, limit) for name, n in counts.items())
        always_thinks = self.context.workspace.config.enable_thinking
        thinking = count if always_thinks else counts.get("thinking", 0)
        thought = self.context.lengths.reasoning.mean if thinking else 0.0
        lengths = Lengths(
            prompt=prompts / count,
            response=(answers + thinking * thought) / count,
            longest=limit + thought,
        )
        return self.context.machine.generation_s(count, lengths, self.engines)

    def _refusals_s(self) -> float:
        context = self.context
        count = round((1 + refusal_check.HARMLESS_SHARE) * context.sizes.harmful_requests)
        if not count:
            return 0.0
        thought = context.lengths.general.mean if context.workspace.config.enable_thinking else 0.0
        response = refusal_check.ANSWER_TOKENS + thought
        lengths = Lengths(prompt=REQUEST_TOKENS, response=response, longest=response)
        return context.machine.generation_s(count, lengths, self.engines)
