"""Makes an adapter's copy of a tokenizer load as it does in its model's directory.

Many models name a wrong `tokenizer_class`, which transformers corrects by the `model_type` in
config.json. An adapter has no such file, so Granite's would split text by GPT-2's rules.
"""

import json
from pathlib import Path

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.tokenizer_location import has_tokenizer
from megadistill.data.tokens.tokenizer import read_tokenizer
from megadistill.data.tokens.tokenizer_files import VOCABULARY_FILES

SAMPLE = " I'LL call get_total(order_id) for invoice 20481.\n\n\tCafe\u0301,  你好, नमस्ते!\r\n"
"""A text on which the classes' rules for normalizing and splitting differ."""


def pin_tokenizer_class(adapter: Path, model: Path) -> None:
    """Store the class of the model's tokenizer in the adapter.

    If the copy still gives other token IDs, it is removed, so that the base model's is used.
    """
    if not has_tokenizer(model):
        return
    tokenizer = read_tokenizer(model)
    # Older releases of transformers know the generic class only by this name.
    name = type(tokenizer).__name__.replace("TokenizersBackend", "PreTrainedTokenizerFast")
    file = adapter / "tokenizer_config.json"
    settings = read_settings(file)
    if settings.get("tokenizer_class") not in (name, f"{name}Fast", type(tokenizer).__name__):
        settings["tokenizer_class"] = name
        settings.pop("auto_map", None)
        file.write_text(json.dumps(settings, indent=2), encoding="utf-8")
    if read_tokenizer(adapter).encode(SAMPLE) != tokenizer.encode(SAMPLE):
        template = read_tokenizer(adapter).chat_template
        for copy in [file for pattern in VOCABULARY_FILES for file in adapter.glob(pattern)]:
            copy.unlink(missing_ok=True)
        if isinstance(template, str):
            (adapter / "chat_template.jinja").write_text(template, encoding="utf-8")
