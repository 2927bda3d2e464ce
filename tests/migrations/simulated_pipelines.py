"""The `recover` and `specialize` directories that the releases wrote, and a way to continue them.

`releases/VERSION-pipelines.tar.xz` has the `inputs`, and a folder `SCENARIO/STOP` for each stored
state: as a kill at the start of that stage would leave it, or `finished`, or `failed` if the work
ended without a run. Since 0.5, a run is stopped halfway, with a checkpoint.

The rows, configs, decisions and records are real. Weights and checkpoints only name their source.
`recorded_pipelines.py` records them since 0.8. The earlier code is in this file's git history.
"""

import shutil
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest import mock

from megadistill.config import RunConfig, parse
from megadistill.prepare import choosing
from megadistill.recipes.fit.checks import check_target
from megadistill.recipes.pipeline.campaign import layout, plan
from megadistill.recipes.pipeline.evaluation import measuring
from megadistill.recipes.pipeline.report import delivery
from megadistill.trainer.planning.plan import make_job
from tests.migrations.support import HERE, archived, unpack
from tests.recipes.pipeline.simulation import Simulation

INPUTS = Path(HERE, "inputs")
OUTPUT = Path(HERE, "out")
FACTS = INPUTS / "facts"
SETTINGS = f"--output {OUTPUT} --gpus 0 ifeval=0 date=2026-01-01"
MODELS = f"recover {INPUTS}/specialist --base {INPUTS}/base"
RECOVER = f"{MODELS} --domain {INPUTS}/domain.jsonl"
SPECIALIZE = f"specialize {INPUTS}/base --data {INPUTS}/domain.jsonl"
RECOVER_FACTS = f"{RECOVER.replace(str(INPUTS), str(FACTS))} domain.knowledge=true probes=0"
COMMANDS = {
    "recover": RECOVER,
    "recover-abilities": RECOVER,
    "recover-migrated": RECOVER,  # Release 0.5 began it.
    "recover-budget": f"{RECOVER} --minutes 15",
    "recover-short": f"{RECOVER} --minutes 3",
    "recover-refits": f"{RECOVER} probes=0",
    "recover-failed": f"{RECOVER} probes=0",
    "recover-nothing": f"{RECOVER} --method fit probes=0",
    "recover-prompts": f"{MODELS} probes=0",
    "adapter": f"{RECOVER} --method fit adapter_rank=8 probes=0",
    "mixed": f"{RECOVER_FACTS} mixed_use.prompts=144 mixed_use.ways=[fixed,on_policy]",
    "thinking": RECOVER_FACTS,
    "average": f"{RECOVER} --method average probes=0",
    "camopd": f"{RECOVER} --method camopd probes=0",
    "specialize": SPECIALIZE,
    "specialize-refits": SPECIALIZE,
    "specialize-budget": f"{SPECIALIZE} --minutes 11",
    "specialize-short": f"{SPECIALIZE} --minutes 7",
    "specialize-facts": f"{SPECIALIZE.replace(str(INPUTS), str(FACTS))} domain.knowledge=true",
    "specialize-all": f"{SPECIALIZE} --method raft",  # The upgrade step for `--method all`.
}
OTHER_COMMANDS = {
    ("0.3", "camopd"): f"{RECOVER} --method camopd",
    ("0.4", "camopd"): f"{RECOVER} --method camopd",
    ("0.4", "recover-refits"): RECOVER,
    ("0.4", "recover-nothing"): RECOVER,
    ("0.7", "mixed"): f"{RECOVER_FACTS} mixed_use.prompts=144",
    ("0.8", "recover"): f"{RECOVER} probes=0",
}
ANSWERS = {"base": "a a", "specialist": "b b", "trained": "b b"}
"""The archives' tokenizer has no other words, so any answer but the base model's counts as right."""
SMALL_SIZES = replace(plan.CPU_SIZES, test_rows=(8, 8), general_rows=4)


def stops_of(version, name):
    """List a scenario's unfinished states."""
    paths = (path.split("/") for path in archived(f"{version}-pipelines"))
    return sorted({parts[1] for parts in paths if parts[0] == name} - {"finished"})


def job_of_few_rows(config):
    """Plan a run without tokenizing all of its stored rows, which takes up to a minute."""
    tree = config.model_dump(mode="json")
    for pool in tree["data"]["pools"].values():
        pool["sources"] = [source | {"limit": 8} for source in pool["sources"]]
    return make_job(parse(RunConfig, tree))


class StoredRecipe(Simulation):
    """Continues a release's scenario in the working directory."""

    def __init__(self, version, name):
        self.archive = f"{version}-pipelines"
        self.name = name
        self.command = OTHER_COMMANDS.get((version, name), COMMANDS[name])
        replies = {role: lambda _, text=text: text for role, text in ANSWERS.items()}
        super().__init__(FACTS if str(FACTS) in self.command else INPUTS, OUTPUT, replies)
        unpack(self.archive, INPUTS, "inputs/")

    def restore(self, stop="finished"):
        """Unpack a state. `report` is the finished one without its results."""
        shutil.rmtree(OUTPUT, ignore_errors=True)
        unpack(self.archive, OUTPUT, f"{self.name}/{'finished' if stop == 'report' else stop}/")
        if stop == "report":
            (OUTPUT / "results.json").unlink()

    def rerun(self, *words):
        """Run the scenario's command again, and return its exit code."""
        return self.run(*self.command.split(), *SETTINGS.split(), *words)

    @contextmanager
    def active(self):
        with (
            super().active(),
            mock.patch.object(plan, "CPU_SIZES", SMALL_SIZES),
            mock.patch.object(layout, "make_job", job_of_few_rows),
            # No answer here would pass the checks of mixed use or of thoughts.
            mock.patch.multiple(plan.Plan, teaches_mixed_use=False, teaches_thinking=False),
            mock.patch.object(plan.Plan, "mixture_steps", 4),
            mock.patch.object(delivery, "results_page", return_value="The page is slow to draw."),
            mock.patch.object(
                measuring, "score_answer", lambda _, text, *__: float("a" not in text)
            ),
        ):
            yield self

    def _run_shard(self, shard, folder):
        """Use the release's sampled prompts, since the stored shards have no candidates."""
        if shard.function is choosing.choose:
            prefix = f"{self.name}/finished/runs/domain_prompts/"
            for name in (choosing.PROMPTS, choosing.SUMMARY):
                (folder.output / name).write_bytes(archived(self.archive)[prefix + name][0])
        elif shard.function_name != "prepare.candidates:score":
            super()._run_shard(shard, folder)

    def _fit(self, config):
        check_target(Path(config.target))
        return super()._fit(config)
