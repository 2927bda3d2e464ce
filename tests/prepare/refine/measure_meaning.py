"""Counts the wrong acceptances and wrong rejections of the checks that run without judges.

python -m tests.prepare.refine.measure_meaning test    # or development
"""

# ruff: noqa: T201

import re
import sys
from collections import Counter
from pathlib import Path

import yaml

from megadistill.common.locate import locate
from megadistill.config.documents import DEFAULT_CHECKER
from megadistill.config.refine import FilterConfig
from megadistill.prepare.documents.entailment import EntailmentModel
from megadistill.prepare.refine.checking import changed_content
from megadistill.prepare.refine.meaning import weakest

VERSIONS = re.compile(r"\[(?P<faithful>[^|\]]*)\|(?P<wrong>[^\]]*)\]")


def main(split: str) -> None:
    rows = yaml.safe_load(Path(__file__).with_name("rewrites.yaml").read_text("utf-8"))[split]
    model = EntailmentModel(locate("model", DEFAULT_CHECKER), gpu=False)
    accepted: Counter[str] = Counter()
    for kind, question, answer, rewrite in rows:
        for version in VERSIONS.groupindex:
            text = VERSIONS.sub(rf"\g<{version}>", rewrite)
            reason = changed_content(text, answer, question, is_judged=False)
            score, _ = weakest(model, text, answer)
            is_accepted = reason is None and score >= FilterConfig().min_entailment
            accepted[f"{version}, all checks"] += is_accepted
            accepted[f"{version}, word rules only"] += not changed_content(
                text, answer, question, is_judged=False, is_lenient=True
            )
            if is_accepted != (version == "faithful"):
                print(f"{version} ({kind}, {reason}, {score:.2f}): {text}", flush=True)
    for name, count in sorted(accepted.items()):
        print(f"{name}: {count} of {len(rows)} accepted")


if __name__ == "__main__":
    main(sys.argv[1])
