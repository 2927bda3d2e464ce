"""The rows of a trial, which follow from the config that trained its specialist."""

import random
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from megadistill.config import RunConfig, load
from megadistill.data.records import Record
from megadistill.data.sources import read_pool
from megadistill.data.split import is_heldout, record_key, stable_hash
from megadistill.data.tokens.template import ChatTemplate, template_of
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.protocol import Item
from megadistill.fitting.calibration import general_records
from megadistill.pipelines.mixture.recipe import Recipe
from megadistill.pipelines.mixture.records import as_earlier_turn
from megadistill.pipelines.mixture.sources import Sources
from megadistill.prepare.ability_prompts.rules import ability_items

ABILITIES = ("answers", "format", "system_prompt", "multi_turn", "arithmetic", "code")
"""The abilities with short prompts that SmolLM2-135M has, and that a label specialist loses."""
EARLIER_TOKENS = 128
MAX_ROWS = 2000


@dataclass(frozen=True)
class Specialist:
    """A model that a config has trained with SFT, and the rows that the config holds out."""

    file: Path

    @cached_property
    def config(self) -> RunConfig:
        return load(RunConfig, self.file)

    @property
    def base(self) -> str:
        return self.config.student.path

    @property
    def path(self) -> str:
        return str(Path(self.config.runs_dir, self.config.name, "export").absolute())

    @property
    def template(self) -> ChatTemplate:
        return template_of(load_tokenizer(self.base))

    def records(self, *, heldout: bool) -> list[Record]:
        """Return one side of the split, in random order."""
        data = self.config.data
        (pool,) = self.config.algorithm.pools.values()
        records = read_pool(data.pools[pool], pool)
        side = [r for r in records if is_heldout(record_key(r), data.heldout_fraction) == heldout]
        return sorted(side, key=lambda record: stable_hash(f"trials/{record.id}"))[:MAX_ROWS]

    def shuffled(self, seed: int) -> list[Record]:
        """Return the training rows in the order of a mixture."""
        domain = self.records(heldout=False)
        random.Random(seed).shuffle(domain)
        return domain

    def sources(self, recipe: Recipe, size: int, seed: int) -> Sources:
        """Collect the prompts of a mixture."""
        domain = self.shuffled(seed)
        template = self.template
        return Sources(
            recipe=recipe,
            size=size,
            earlier=[as_earlier_turn(one, EARLIER_TOKENS, template) for one in domain],
            general=general_records(None, seed),
            safety=_items(("refusal", "over_refusal"), seed) if recipe.safety_rows else (),
            abilities=_items(ABILITIES, seed) if recipe.ability_rows else (),
            ignored=sorted(template.ignored),
            seed=seed,
        )


def _items(abilities: tuple[str, ...], seed: int) -> list[Item]:
    items = [item for name in abilities for item in ability_items(name, 256, seed=seed)]
    random.Random(seed).shuffle(items)
    return items
