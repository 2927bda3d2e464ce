"""Compares one vLLM engine per family with transformers. Runs as a process, to import vLLM once."""

import json
import re
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import torch

from megadistill.commands.verify.small_run import write_run
from megadistill.config import RunConfig, load
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.vllm_server import start_engine
from megadistill.inference.weight_sync.files import publish_files, published_at
from megadistill.models.convert.text_model import TextModelReader
from megadistill.types import TokenSpan


def largest_error(engine, model_dir):
    """Sample, and return the largest difference from the log-probs of this model."""
    from megadistill.commands.verify.hugging_face import read_model, scored, token_logprobs

    model = read_model(model_dir)
    ids_P = np.arange(7, 27, dtype=np.int32)
    request = wire.Start(id=0, prompt_ids_P=ids_P, seed=1, max_tokens=12)
    sampling = wire.Sampling(temperature=1.0, top_p=1.0, top_k=0)
    settings = {"sampling": sampling, "version": engine.version, "last": True, "cuttable": False}
    lines = []
    engine.batches.open(
        wire.Open(session="", batch="", requests=[request], **settings), lines.append
    )
    while engine.batches.has_work:
        engine.batches.step()
    _, header, _ = lines
    sampled = engine.batches.held.get([header.key])[0].response
    span = TokenSpan(token_ids_N=np.append(ids_P, sampled.ids_R), num_scored=len(sampled.ids_R))
    with torch.no_grad():
        expected = scored(token_logprobs(model, span), span)
    return float((expected - torch.tensor(sampled.logprobs_R)).abs().max())


def sync(engine, published):
    files = [str(file) for file in published.files]
    version = engine.version + 1
    engine.load_weights(wire.Weights(version=version, files=files, checksum=published.checksum))


def measure(directory):
    """Start from `domain`, sync `general` as a trainer does, and then load `domain`'s own files."""
    engine = start_engine(load(RunConfig, write_run(directory, "engine")))
    errors = {"start": largest_error(engine, directory / "domain")}
    reader = TextModelReader(directory / "general")
    tensors = ((name, reader(name)) for name in reader.names)
    sync(engine, publish_files(tensors, directory / "weights", 1))
    errors["synced"] = largest_error(engine, directory / "general")
    errors["wrong model"] = largest_error(engine, directory / "domain")
    sync(engine, published_at(directory / "domain"))
    errors["own files"] = largest_error(engine, directory / "domain")
    return errors


def load_without_kernels(directory):
    """Give vLLM's loader the synced tensors of experts that it cannot run, and compare the two."""
    from vllm.config import set_current_vllm_config
    from vllm.engine.arg_utils import EngineArgs
    from vllm.model_executor.layers.fused_moe import config as moe_config
    from vllm.model_executor.layers.fused_moe import unquantized_fused_moe_method as method
    from vllm.model_executor.model_loader.utils import initialize_model

    from megadistill.inference.backend.vllm_loaders import LoaderInputs

    reader = TextModelReader(directory / "general")
    config = EngineArgs(model=str(reader.directory), enforce_eager=True).create_engine_config()
    with (
        set_current_vllm_config(config),
        patch.object(moe_config, "current_platform", Mock(wraps=moe_config.current_platform)) as on,
        patch.object(method, "select_unquantized_moe_backend", return_value=(None, None)),
    ):
        on.is_xpu.return_value = True
        model = initialize_model(config)
    inputs = LoaderInputs(model, config.model_config.hf_config.model_type)
    loaded = model.load_weights(p for name in reader.names for p in inputs.of(name, reader(name)))
    parameters = dict(model.named_parameters())
    errors = {"not loaded": len(parameters.keys() - loaded)}
    for kind, stack in (("up", "w13_weight"), ("down", "w2_weight")):
        (found,) = [one for name, one in parameters.items() if name.endswith(stack)]
        sent = [reader(name) for name in reader.names if re.search(rf"experts\.\d.{kind}", name)]
        errors[kind] = float((found - torch.stack(sent)).abs().max())
    return errors


if __name__ == "__main__":
    for folder in map(Path, sys.argv[1:]):
        compare = load_without_kernels if folder.name == "nemotron_h_moe" else measure
        (folder / "errors.json").write_text(json.dumps(compare(folder)))
