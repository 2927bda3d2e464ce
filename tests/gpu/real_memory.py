"""Compare the planned memory of `student.offload` with a run of a real model on an emulated GPU.

    python -m tests.gpu.real_memory MODEL DIRECTORY [KEY=VALUE ...]

The teacher is a second copy of the model. The emulated GPU's tensors are in host memory too, so
the peak of the processes is to be compared with the sum of both plans.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, load
from megadistill.config.core_yaml import write_yaml
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.processes import say
from megadistill.models.resolve import resolve_model
from megadistill.trainer.planning.estimate import GIB, trainer_memory
from megadistill.trainer.planning.host import host_memory
from megadistill.trainer.planning.plan import make_job
from tests.emulator.environment import emulated_environment

ROOT = Path(__file__).parents[2]


def write_config(model, directory):
    teacher = directory / "teacher"
    teacher.mkdir(parents=True)
    for file in model.iterdir():
        (teacher / file.name).symlink_to(file.resolve())
    rows = ROOT / "megadistill/data/sets/health_answers.jsonl"
    source = {"kind": "file", "path": str(rows), "prompt": "question", "answer": "answer"}
    fixed = {"share": 1.0, "loss": {"kind": "forward_kl", "sharpness": 2.0}}
    branch = {"pool": "health", "teacher": "copy", "fixed": fixed}
    lora = {"rank": 16, "alpha": 64, "export": "adapter"}
    tree = {
        "name": "run",
        "runs_dir": str(directory),
        "steps": 2,
        "device": "cuda",
        "precision": "bf16",
        "head": "torch",  # Triton's interpreter is too slow for a real vocabulary.
        "cluster": {"gpus_per_node": 1},
        "student": {"path": str(model), "lora": lora, "offload": True},
        "teachers": {"copy": {"path": str(teacher)}},
        "algorithm": {"kind": "mopd", "branches": {"health": branch}},
        "data": {"pools": {"health": {"sources": [source]}}},
        "batch": {"size": 2, "micro_batch_tokens": 512, "share_prefixes": False},
        "log": {"wandb": "off"},
        "evaluate": {"every": 0},
    }
    (directory / "config.yaml").write_text(write_yaml(tree))
    return directory / "config.yaml"


def main(model, directory, *overrides):
    directory = Path(directory).absolute()
    file = write_config(resolve_model(model), directory)
    config = load(RunConfig, file, overrides)
    job = make_job(config)
    for name, parts in (("GPU", trainer_memory(job)), ("host", host_memory(job))):
        sizes = {part: round(size / GIB, 3) for part, size in parts.items()}
        say(f"Planned GiB on the {name}: {json.dumps(sizes)}")
    train = [sys.executable, "-m", "megadistill", "train", file, *overrides]
    environment = os.environ | emulated_environment(directory / "gpus", 1)
    measure = [sys.executable, ROOT / "tools/peak_memory.py", "--every=2"]
    subprocess.run([*measure, *train], env=environment, check=True)
    rows = read_metrics(RunDir.of(config).metrics_file)
    peaks = [row["memory/trainer_gib"] for row in rows if row["step"]]
    say(f"Peak GiB of the GPU's tensors, by step: {peaks}")


if __name__ == "__main__":
    main(*sys.argv[1:])
