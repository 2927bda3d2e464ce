"""The config and tokenizer that a merged `peft` adapter would have, which is enough for a plan."""

import json
from dataclasses import dataclass, field
from pathlib import Path

from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.common.utils.text_config import resized_settings, text_config, with_text_settings
from megadistill.common.utils.tokenizer_location import tokenizer_home
from megadistill.data.tokens.tokenizer_files import stop_ids, unused_tokens
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.models.convert.hf_files import add_stop_ids, copy_auxiliary_files, stop_like
from megadistill.models.convert.peft_checks import checked_settings


@dataclass(frozen=True, slots=True)
class MergePreviews:
    """Model directories without weights, which are written to `parent`."""

    parent: Path
    written: dict[Path, Path] = field(default_factory=dict)
    """An adapter's directory -> that of its preview."""

    def of(self, adapter: Path, base: Path) -> Path:
        """Return an adapter's preview. Raises `ValueError` if its settings rule out a merge."""
        if adapter not in self.written:
            checked_settings(adapter / ADAPTER_CONFIG)
            target = self.parent / str(len(self.written)) / adapter.name
            target.mkdir(parents=True, exist_ok=True)
            _write_preview(adapter, base, target)
            self.written[adapter] = target
        return self.written[adapter]


def _write_preview(adapter: Path, base: Path, target: Path) -> None:
    tokenizer = tokenizer_home(adapter) or adapter
    copy_auxiliary_files(base, target, tokenizer)
    config = read_settings(base / "config.json")
    added = Vocabulary(directory=target, ids={}).added
    used = added.keys() - unused_tokens(target, controls=True)
    rows = max((1 + added[token] for token in used), default=0)
    if rows > text_config(config).get("vocab_size", rows):
        config = with_text_settings(config, resized_settings(config, rows))
    (target / "config.json").write_text(json.dumps(config), encoding="utf-8")
    add_stop_ids(target, stop_ids(tokenizer))
    stop_like(target, [])
