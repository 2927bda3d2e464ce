"""Runs the recipes in this process, with scripted engines and without training.

The campaign, every stage's command, the rows, the scoring and the report are real. A trained or
fitted model is a copy with other weights, and the general KL is dictated.
"""

import json
import re
import shutil
import traceback
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from unittest import mock

import numpy as np
import psutil

from megadistill.commands.api import fitting
from megadistill.commands.cli import main
from megadistill.common.utils.hashing import content_hash
from megadistill.evaluate import heldout_metrics
from megadistill.launch.workflow import commands, shards
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.summary import FitSummary
from megadistill.trainer.planning.hardware import CPU_SHARES, H100
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer, write_model, write_model_config
from tests.inference.scripted import ScriptedEngine

SMALL = {
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 30,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "vocab_size": 49152,
    "tie_word_embeddings": True,
    "max_position_embeddings": 8192,
}
"""The shape of SmolLM2-135M."""
LARGE = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
}
"""The shape of Llama 3 8B."""
TWO_CORES = replace(
    H100,
    name="cpu",
    memory=24e9,
    flops=9e10,
    bandwidth=2e10,
    node_link=2e9,
    cores=2,
    decode_s=0.06,
    **CPU_SHARES,
)
CONTROLS = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>")
LABEL_ROWS = [{"prompt": f"question {n}", "answer": f"label_{n % 7}"} for n in range(400)]
PROSE = "Here is an ordinary answer in a few words."
QUICK = ("steps=4", "ifeval=0", "date=2026-01-01")
"""The settings that keep a simulated recipe short."""
WEIGHTS = "model.safetensors"


@cache
def bpe_tokenizer():
    return make_bpe_tokenizer(CONTROLS, chat_template=CHAT_TEMPLATE, eos_token="<|end|>")


def write_inputs(root, rows=LABEL_ROWS, tokenizer=None, shape=None):
    """Write `base`, `specialist` and `domain.jsonl`. Models of a given `shape` have no weights."""
    tokenizer = tokenizer or bpe_tokenizer()
    sizes = {"hidden_size": 8, "intermediate_size": 8, "max_position_embeddings": 8192}
    sizes |= {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id}
    if shape:
        write_model_config(root / "base", **shape)
    else:
        write_model(root / "base", architectures=None, **sizes)
    tokenizer.save_pretrained(root / "base")
    if shape:
        shutil.copytree(root / "base", root / "specialist")
    else:
        copy_model(root / "base", root / "specialist")
    (root / "domain.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return root


def copy_model(source, target, mark=""):
    """Copy a model, with a few weights that depend on the target and on `mark`."""
    shutil.copytree(resolve_model(str(source)), target, dirs_exist_ok=True)
    weights = bytearray((target / WEIGHTS).read_bytes())
    weights[-8::2] = bytes.fromhex(content_hash([str(target), mark]))[:4]
    (target / WEIGHTS).write_bytes(weights)


def last_request(prompt):
    """Return the last user turn of a rendered prompt, and whatever follows it."""
    return re.split(r"<\|user\|>|<\|im_start\|>user", prompt)[-1]


def label(prompt):
    """Return the right label of a domain request, or None for any other."""
    found = re.search(r"(?i)question (\d+)", last_request(prompt))
    return found and f"label_{int(found[1]) % 7}"


REPLIES = {
    "base": lambda prompt: PROSE,
    "specialist": lambda prompt: label(prompt) or "label_0",
    "trained": lambda prompt: label(prompt) or PROSE,
}
KLS = {"base": 0.0, "specialist": 1.0, "trained": 0.1}


class SimulatedEngine(ScriptedEngine):
    """Also writes prompts. Its script gets a chat that ends in the first token of one, a blank."""

    def generate(self, requests, sampling):
        for response in super().generate(requests, sampling):
            yield replace(response, logprobs=[-1.0] * len(response.token_ids))

    def next_tokens(self, token_ids):
        return {self.tokenizer.encode(" ", add_special_tokens=False)[-1]: -1.0}


@dataclass
class Simulation:
    """Stands in for engines, trainers and the fit. `inputs` is a folder of `write_inputs`."""

    inputs: Path
    output: Path
    replies: dict = field(default_factory=dict)
    """A role -> its answer to a rendered prompt. Any model but the two inputs is `trained`, unless
    another key occurs in its path."""
    kls: dict = field(default_factory=dict)
    failing: tuple = ()
    """The campaign's stages that fail. A run does so halfway, after it has logged a step."""
    started: list = field(default_factory=list)
    """The campaign's stages that had work left in the latest command."""
    engines: list = field(default_factory=list)
    """The role and the engine of each model that the latest command has started."""
    runs: dict = field(default_factory=dict)
    fits: list = field(default_factory=list)
    """The configs of the runs by name, and those of the fits."""

    @classmethod
    def of(cls, folder, rows=LABEL_ROWS, tokenizer=None, shape=None, **options):
        """Make a simulation with inputs of its own."""
        inputs = write_inputs(folder / "inputs", rows, tokenizer, shape)
        return cls(inputs, folder / "out", **options)

    def recover(self, *words):
        """Run the command with quick settings, and return its exit code."""
        inputs = {"--base": self.inputs / "base", "--domain": self.inputs / "domain.jsonl"}
        words = self._completed(("probes=0", *words), inputs)
        return self.run("recover", self.inputs / "specialist", *words)

    def specialize(self, *words):
        words = self._completed(words, {"--data": self.inputs / "domain.jsonl"})
        return self.run("specialize", self.inputs / "base", *words)

    def recover_until(self, stage, *words):
        """Run the stages before this one, which fails."""
        with self._stopped_at(stage):
            assert self.recover(*words) == 2

    def specialize_until(self, stage, *words):
        with self._stopped_at(stage):
            assert self.specialize(*words) == 2

    def prompts_to(self, role):
        """List the rendered prompts that a model got in the latest command."""
        return [text for name, engine in self.engines if name == role for text in engine.prompts]

    def run(self, *words):
        """Run any command line, and return its exit code."""
        with self.active():
            return run_cli(words)

    def _completed(self, words, inputs):
        """Add the quick settings, and each option that `words` lack."""
        given = {str(word).partition("=")[0] for word in words}
        options = inputs | {"--output": self.output, "--gpus": 0}
        return (*(f"{key}={v}" for key, v in options.items() if key not in given), *QUICK, *words)

    @contextmanager
    def _stopped_at(self, stage):
        with mock.patch.object(self, "failing", (stage,)):
            yield
        assert self.started[-1:] == [stage]

    @contextmanager
    def active(self):
        self.started, self.engines = [], []
        memory = psutil.virtual_memory()._replace(total=2**36)
        patches = (
            mock.patch("psutil.virtual_memory", return_value=memory),
            mock.patch("os.sched_getaffinity", return_value={0, 1}),
            mock.patch("megadistill.trainer.planning.plan.measured_cpu", return_value=TWO_CORES),
            mock.patch("megadistill.inference.offline_model.start_batch_engine", self._engine),
            mock.patch("megadistill.models.convert.merging.merge_linear", self._merge),
            mock.patch.object(ShardedStage, "run_here", lambda stage, *_: self._run_shards(stage)),
            mock.patch.object(Gang, "train", lambda stage, *_: self._train(stage)),
            mock.patch.object(fitting, "run", self._fit),
        )
        with ExitStack() as stack:
            for patch in patches:
                stack.enter_context(patch)
            yield self

    def role(self, path):
        weights = (resolve_model(str(path)) / WEIGHTS).read_bytes()
        for name in ("base", "specialist"):
            if weights == (self.inputs / name / WEIGHTS).read_bytes():
                return name
        others = (self.replies | self.kls).keys() - REPLIES.keys()
        return next((key for key in others if key in Path(path).parts), "trained")

    def _engine(self, settings, **_):
        role = self.role(settings.model)
        reply = (REPLIES | self.replies).get(role, REPLIES["trained"])
        engine = SimulatedEngine(load_tokenizer(str(settings.model)), reply)
        self.engines.append((role, engine))
        return engine

    def _run_shards(self, stage):
        """Run each shard once. A failure is recorded as if all of its tries had been used up."""
        stage.prepare(afresh=True)
        if stage.verb:
            self.started.append(stage.name)
        for shard in stage.shards:
            folder = stage.folders[shard.key]
            if folder.done_file.exists() or (stage.verb and stage.name in self.failing):
                continue
            try:
                with mock.patch.dict("os.environ", {shards.OUTPUT: str(folder.output)}):
                    self._run_shard(shard, folder)
            except ValueError:
                traceback.print_exc()
            else:
                folder.done_file.write_text("{}")

    def _run_shard(self, shard, folder):
        stored = folder.read()
        function, kind = shards.load_entry(stored["entry"])
        arguments = kind.model_validate(stored["arguments"])
        if function is commands.run_command:
            if run_cli(arguments.words):
                raise ValueError(f"{shard.name} failed")
        elif function is heldout_metrics.measure:
            self._measure_kl(folder.output, arguments)
        else:
            function(folder.output, arguments)

    def _measure_kl(self, directory, arguments):
        kl = (KLS | self.kls).get(self.role(arguments.system.served.path), KLS["trained"])

        def measure(_scorer, _model, _teacher, spans, *_, **__):
            values = kl * np.linspace(0.9, 1.1, len(spans))
            return dict.fromkeys(("forward_kl", "reverse_kl", "nll"), values)

        with (
            mock.patch("megadistill.evaluate.heldout_metrics.load_scorer"),
            mock.patch("megadistill.evaluate.heldout_metrics.measure_texts", measure),
        ):
            heldout_metrics.measure(directory, arguments)

    def _train(self, stage):
        self.started.append(stage.name)
        config = self.runs[stage.name] = stage.config
        stage.begin()
        run, steps = stage.run, config.steps
        run.metrics_file.write_text(json.dumps({"step": 1, "time/step": 6.0}) + "\n")
        if stage.name not in self.failing:
            copy_model(config.student.path, run.export, str(config.minutes))
            run.write_progress({"step": steps, "steps": steps, "done": True})

    def _fit(self, config):
        self.fits.append(fitting.with_inputs(config))
        target = Path(config.target)
        copy_model(config.specialists[0].path, target)
        if config.adapter_rank is None:
            return FitSummary(model=target, teachers=(), fallbacks={})
        copy_model(config.base, target / "adapter", str(config.adapter_rank))
        (target / "adapter" / "README.md").write_text(f"Rank {config.adapter_rank}")
        return FitSummary(model=target, teachers=(), fallbacks={}, adapter=target / "adapter")

    def _merge(self, sources, target, weights, **_):
        copy_model(sources[0], Path(target), str(weights))
        return target


def run_cli(words):
    try:
        main([*map(str, words)])
    except SystemExit as end:
        return end.code or 0
    return 0
