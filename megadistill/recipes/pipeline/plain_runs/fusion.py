"""The last stage of RAFT's refinement within `specialize`: its models and its duration."""

import math
from dataclasses import dataclass
from typing import Any

from megadistill.config.inference import EndpointConfig
from megadistill.config.pipelines import SpecializeConfig
from megadistill.config.refine import FusionConfig
from megadistill.recipes.pipeline.hardware.machine import Machine, machine_for
from megadistill.trainer.planning.lengths import Lengths

FUSER = "fuser"
FUSED_TOKENS = FusionConfig.model_fields["max_tokens"].default
REPLY_ROOM = 4096
"""The room in a model's context for a judge's reply, or for a thought."""
ROUNDS = 1.5
JUDGMENT_TOKENS = 128
ENDPOINT_TOKENS_PER_S = 30
"""The assumed attempts per answer, length of a judge's reply, and speed of a remote request."""


@dataclass(frozen=True, slots=True)
class Fusion:
    """The fusion of a specialization that has a `fuser`."""

    machine: Machine
    rewriting: Lengths
    """The lengths of a rewrite, and of its prompt with the original answer."""

    def settings(self, prompt_tokens: int) -> dict[str, Any]:
        """Return the sections `models` and `fusion`, given the limit on a rewrite's prompt."""
        max_tokens = max(FUSED_TOKENS, round(self.rewriting.longest))
        context = prompt_tokens + 2 * max_tokens + REPLY_ROOM
        models = {name: self._section(one, context) for name, one in self._models.items()}
        fusion: dict[str, Any] = {"model": FUSER, "judges": self._judges}
        if max_tokens > FUSED_TOKENS:
            fusion["max_tokens"] = max_tokens
        return {"models": models, "fusion": fusion}

    def copies(self) -> int:
        """Count the shards that can run at once. Raises `ValueError` if a node cannot hold one."""
        cluster = self._config.cluster
        served = [machine_for(self.machine, m) for m in self._models.values() if isinstance(m, str)]
        if not (served and self.machine.on_gpu):
            return 1
        if (gpus := sum(one.engine.tp for one in served)) > cluster.gpus_per_node:
            raise ValueError(
                f"--gpus: found {cluster.gpus_per_node}, but the fuser and the judges need {gpus} "
                "GPUs on one node. Use more GPUs, fewer judges, or endpoints."
            )
        return cluster.nodes * (cluster.gpus_per_node // gpus)

    def seconds(self, rows: int) -> float:
        """Estimate the time in which one shard fuses and judges this many answers."""
        requests = math.ceil(ROUNDS * rows)
        prompt = self.rewriting.prompt + self.rewriting.response
        work = [(FUSER, self.rewriting.response), *((one, JUDGMENT_TOKENS) for one in self._judges)]
        seconds = self.machine.defaults.engine_start_s
        for name, tokens in work:
            if isinstance(model := self._models[name], str):
                lengths = Lengths(prompt=prompt, response=tokens, longest=2 * tokens)
                seconds += machine_for(self.machine, model).generation_s(requests, lengths)
            else:
                seconds += math.ceil(requests / model.concurrency) * tokens / ENDPOINT_TOKENS_PER_S
        return seconds

    def _section(self, model: str | EndpointConfig, context: int) -> dict[str, Any]:
        if isinstance(model, EndpointConfig):
            return {"kind": model.kind, **model.model_dump(exclude_defaults=True)}
        served = machine_for(self.machine, model).served(model, context)
        direct = {"chat_template_kwargs": {"enable_thinking": False}}  # Reasoning is discarded.
        return {
            "kind": served.kind,
            **served.model_dump(exclude_defaults=True),
            "extra_body": direct,
        }

    @property
    def _models(self) -> dict[str, str | EndpointConfig]:
        return {
            key.replace("judges.", "judge-"): m for key, m in self._config.fusion_models.items()
        }

    @property
    def _judges(self) -> list[str]:
        return [name for name, one in self._models.items() if one in self._config.judges] or [FUSER]

    @property
    def _config(self) -> SpecializeConfig:
        assert isinstance(self.machine.config, SpecializeConfig)
        return self.machine.config
