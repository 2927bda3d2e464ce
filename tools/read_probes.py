"""Print one model's answers to the first items of each ability probe, with their scores.

    python tools/read_probes.py HuggingFaceTB/SmolLM3-3B runs/probes items=2 thought_tokens=512

It runs the same code as `megadistill diagnose` on a CPU, which needs two models and five items.
Run it again with the same `date` to score the stored answers again.
"""

import argparse
import datetime
from pathlib import Path

import yaml

from megadistill.config.diagnose import ProbesConfig
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.diagnosis.models import max_positions
from megadistill.diagnosis.probing import probe_model
from megadistill.diagnosis.results import read_scores
from megadistill.diagnosis.suite import ProbeSuite


def main() -> None:
    """Generate the missing answers, and print all of them."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", help="A directory or a Hub name.")
    parser.add_argument("output", type=Path, help="The directory of the answers.")
    parser.add_argument("settings", nargs="*", help="Probe settings of `diagnose`, as KEY=VALUE.")
    options = parser.parse_args()
    pairs = (setting.split("=", 1) for setting in options.settings)
    settings = {key: yaml.safe_load(value) for key, value in pairs}
    config = ProbesConfig.model_validate({"date": datetime.date.today(), **settings})
    suite = ProbeSuite.of(config, gpu=False, positions=max_positions(options.model))
    engine = EngineConfig(threads=1, kv_cache_gib=1)
    model = ServedConfig(
        kind="serve", path=options.model, max_model_len=suite.context, engine=engine
    )
    shard = suite.shard("model", model)
    # This is the layout of a stage, which the shard function expects.
    directory = options.output.absolute() / "shards" / shard.key / "output"
    directory.mkdir(parents=True, exist_ok=True)
    probe_model(directory, shard.arguments)
    for name, scores in read_scores(directory).items():
        print(f"## {name}: {scores.obstacle or scores.title}\n")
        for answer in scores.answers:
            ending = ", truncated" if answer.is_truncated else ""
            print(f"{answer.prompt}\n---\n{answer.text}\n--- {answer.remark}{ending}\n")


if __name__ == "__main__":
    main()
