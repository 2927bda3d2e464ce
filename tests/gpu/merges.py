"""Merges on an emulated GPU, each beside the same merge on the host."""

from unittest.mock import patch

import torch

from megadistill.models.convert import adapters, merging
from megadistill.models.convert.merging import merge_tensor, weighted_mean
from megadistill.models.convert.model_set import ModelSet
from tests.models.convert.test_adapter_rounding import export, layer


@patch.object(adapters, "ROUNDED_ROWS", 24)
@patch.object(merging, "BLOCK", 3000)
def on_host_and_gpu(model):
    """Return whether the GPU's results equal the host's, and where the averages were computed."""
    gpu = torch.device("cuda", torch.cuda.current_device())
    weight, down, up = layer(2e-5)
    adapted = export(weight, down.to(gpu), up.to(gpu))
    devices = []

    def mean(parts):
        devices.append(parts.device.type)
        return weighted_mean([1, 3])(parts)

    models = ModelSet([model, model])
    name = "model.embed_tokens.weight"
    averages = merge_tensor(models, name, mean), merge_tensor(models, name, mean, gpu)
    return {
        "adapters": torch.equal(adapted.cpu(), export(weight, down, up)),
        "average": torch.equal(*averages),
        "devices": list(dict.fromkeys(devices)),
        "has blocks": len(devices) > 2 and len(weight) > adapters.ROUNDED_ROWS,
    }
