"""The domains of the proof, and the models whose scores are stored."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

BASE = "HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac"
DATA = Path("data").absolute()
ROOT = Path("runs/proof").absolute()
DATE = "2026-12-26"
ROWS = {
    "base": "Base",
    "specialist": "Specialist",
    "average-50": "Weight average, 50% specialist",
    "average-75": "Weight average, 75% specialist",
    "replay": "SFT with replay",
    "short-replay": "SFT with replay, 60 steps",
    "default-0": "`recover`",
    "camopd": "`--method camopd`",
    "from-average-0": "`--method average`",
    "from-average-1": "`--method average`",
}
"""The table's row for each stored model. Any other model is listed under its name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Domain:
    """A specialist, its training file and its test."""

    name: str
    train: Path
    test: dict[str, Any]
    """The benchmark entry of the domain's test."""

    @property
    def root(self) -> Path:
        return ROOT / self.name

    @property
    def specialist(self) -> Path:
        return ROOT.parent / f"{self.name}_specialist" / "export"


BANKING_TEST = {"path": str(DATA / "banking77_test.csv"), "prompt": "text", "answer": "category"}
DOMAINS = {
    "banking77": Domain(
        name="banking77",
        train=DATA / "banking77_train.csv",
        test={"kind": "exact_match", "source": {"kind": "file", **BANKING_TEST}, "max_tokens": 26},
    ),
    "medquad": Domain(
        name="medquad",
        train=DATA / "medquad_short_6000.jsonl",
        test={
            "kind": "token_f1",
            # MedQuAD has no test split, so these are the rows that a recovery held out.
            "path": str(ROOT / "medquad/default-0/data/domain_test.jsonl"),
            "max_tokens": 256,
        },
    ),
}
