"""The domains of the proof, and the runs that are compared on each."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

BASE = "HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac"
DATA = Path("data").absolute()
ROOT = Path("runs/proof").absolute()
SELF_INSTRUCT = ROOT / "self_instruct.jsonl"
SHARES = (25, 50, 75, 90)
"""The specialist's share, in percent, of each weight average."""
SEEDS = (0, 1, 2)
STEPS = 60
"""The length of a baseline's run. The default method takes 50 or 58 steps, with its best trial."""
SYSTEMS = {
    "base": "Base",
    "specialist": "Specialist",
    **{f"average-{share}": f"Weight average, {share}% specialist" for share in SHARES},
    "camopd": "CaMOPD as in the paper",
    "replay": "SFT with replay",
    **{f"default-{seed}": "`recover`" for seed in SEEDS},
}
"""The models of the test, and the row of each in the table."""
ABLATIONS: dict[str, dict[str, Any]] = {
    "unmerged": {"start": 1},
    "collected": {"general": {"kind": "file", "path": str(SELF_INSTRUCT)}},
}
"""The changes to the default. Only their trials are run, and compared on the validation rows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Domain:
    """A specialist, its training file and its test."""

    name: str
    train: Path
    test: dict[str, Any]
    """The benchmark entry of the domain's test."""
    rates: dict[str, tuple[float, ...]]
    """The learning rates to try for each baseline."""

    @property
    def root(self) -> Path:
        return ROOT / self.name

    @property
    def shared(self) -> Path:
        """The weight averages and the held-out test rows, which are the same in every run."""
        return self.root / "shared"

    @property
    def specialist(self) -> Path:
        return ROOT.parent / f"{self.name}_specialist" / "export"

    def runs(self) -> dict[str, dict[str, Any]]:
        """Return the settings of each run. A name is an arm, and then a seed or a rate."""
        runs: dict[str, dict[str, Any]] = {f"default-{seed}": {"seed": seed} for seed in SEEDS}
        runs |= {f"{arm}-1": {**settings, "seed": 1} for arm, settings in ABLATIONS.items()}
        baselines: dict[str, dict[str, Any]] = {
            "camopd": {"method": "camopd"},
            "replay": {"start": 1},
        }
        for arm, settings in baselines.items():
            for rate in self.rates[arm]:
                runs[f"{arm}-{rate:.1e}"] = {
                    **settings,
                    "seed": 1,
                    "learning_rate": rate,
                    "steps": STEPS,
                }
        return runs


BANKING_TEST = {"path": str(DATA / "banking77_test.csv"), "prompt": "text", "answer": "category"}
DOMAINS = {
    "banking77": Domain(
        name="banking77",
        train=DATA / "banking77_train.csv",
        test={"kind": "exact_match", "source": {"kind": "file", **BANKING_TEST}, "max_tokens": 26},
        rates={"camopd": (2.5e-5,), "replay": (1e-4,)},
    ),
    "medquad": Domain(
        name="medquad",
        train=DATA / "medquad_short_6000.jsonl",
        test={
            "kind": "token_f1",
            "path": str(ROOT / "medquad/shared/domain_test.jsonl"),
            "max_tokens": 256,
        },
        rates={"camopd": (1.25e-5, 2.5e-5, 5e-5), "replay": (5e-5, 1e-4)},
    ),
}
