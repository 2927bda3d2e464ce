"""Decodes a run's stored token IDs, as whole texts or token by token."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from tokenizers import Tokenizer

from megadistill.config import RunConfig
from megadistill.data.tokens.tokenizer import read_tokenizer
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import with_tokenizer

MAX_PENDING = 16
"""Number of consecutive tokens that may end inside a character before they count as invalid."""


@dataclass(frozen=True, slots=True)
class Decoder:
    """A converter of token IDs to text, which keeps the control tokens."""

    text: Callable[[Sequence[int]], str]

    def tokens(self, ids: Sequence[int]) -> list[str]:
        """Return each token's text. A character that spans several belongs to the last of them."""
        texts = []
        # Decode after the preceding tokens, without which a leading space would be dropped.
        context = 0
        start = 0
        for end in range(1, len(ids) + 1):
            text = self.text(ids[context:end])
            if text.endswith("\ufffd") and end < min(len(ids), start + MAX_PENDING):
                texts.append("")
                continue
            texts.append(text[len(self.text(ids[context:start])) :])
            context = start
            start = end
        return texts


def _id_text(ids: Iterable[int]) -> str:
    return "".join(f"<{token_id}>" for token_id in ids)


ID_DECODER = Decoder(_id_text)
"""Shows the IDs themselves, as in `<3><14>`."""


def student_decoder(run: RunDir, config: RunConfig) -> Decoder | None:
    """Load the tokenizer of the run's export or else of its student, if either is at hand."""
    student = config.student.path
    started_in = run.working_directory(config)
    for model in (run.export, run.final_export(config), started_in / student, student):
        try:
            return load_decoder(str(model))
        except OSError, ValueError:  # The model is missing, or has no tokenizer.
            continue
    return None


def load_decoder(model: str) -> Decoder:
    """Load a model's tokenizer without downloading. Raises `ValueError` if there is none."""
    directory = with_tokenizer(model, key=None, download=False)
    file = directory / "tokenizer.json"
    if file.is_file():  # This avoids importing transformers, which takes seconds.
        return _file_decoder(file)
    tokenizer = read_tokenizer(directory)
    return Decoder(lambda ids: str(tokenizer.decode([*ids], clean_up_tokenization_spaces=False)))


def _file_decoder(file: Path) -> Decoder:
    try:
        tokenizer = Tokenizer.from_file(str(file))
    except Exception as error:  # The Rust library raises nothing narrower.
        raise ValueError(f"{file}: cannot be read: {error}. Download it again.") from error

    def text(ids: Sequence[int]) -> str:
        # `decode` would silently drop an ID that the file lacks, such as a padding row's.
        runs = groupby(ids, lambda token_id: tokenizer.id_to_token(token_id) is not None)
        return "".join(
            tokenizer.decode(list(run), skip_special_tokens=False) if is_known else _id_text(run)
            for is_known, run in runs
        )

    return Decoder(text)
