"""A model's frozen vision tower and projector, which are transformers' own modules.

Shape legend: I tokens of an image, N tokens of a sequence, D hidden size.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Sequence
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import torch
import transformers
from torch import Tensor

from megadistill.data.images.families import EMBEDDING_CACHE_BYTES
from megadistill.data.images.processing import ImageProcessor, quiet_transformers
from megadistill.data.images.token_ids import ImageTokens


class Tower:
    """Encodes stored images, each on its own, so that its output does not depend on the batch."""

    def __init__(self, model: Path, processor: ImageProcessor, dtype: torch.dtype) -> None:
        """Load the tower on the host. Raises `ValueError` if the model's files lack part of it."""
        self.processor = processor
        with quiet_transformers():
            config = transformers.AutoConfig.from_pretrained(model)
        rope = config.text_config.rope_parameters
        self.axis_sizes: Sequence[int] = rope.get("mrope_section", (11, 11, 10))
        """With position axes, the number of rotary frequencies for time, height and width."""
        config.text_config.num_hidden_layers = 0  # Megatron runs the text model.
        transformers.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
        loader: Any = transformers.AutoModelForImageTextToText
        with quiet_transformers():  # It would list the text model's tensors.
            whole, info = loader.from_pretrained(
                model, config=config, dtype=dtype, output_loading_info=True
            )
        if missing := sorted(key for key in info["missing_keys"] if "lm_head" not in key):
            raise ValueError(
                f"{model}: its weights lack {missing[0]}, so it cannot read images. Save the whole "
                "model, and not only its text model."
            )
        self._model = whole.model.requires_grad_(False)
        self._model.set_input_embeddings(None)
        self.has_position_axes = hasattr(self._model, "get_rope_index")
        """Whether an image's tokens have a position in time, height and width."""
        self._outputs: OrderedDict[str, Tensor] = OrderedDict()
        self._num_bytes = 0
        self._grid = lru_cache(maxsize=65536)(self._read_grid)

    @cached_property
    def fingerprint(self) -> str:
        """A hash of the tower's weights."""
        digest = hashlib.sha256()
        for name, tensor in self._model.state_dict().items():
            if not name.startswith(("language_model.", "text_model.")):
                digest.update(tensor.flatten().view(torch.uint8).numpy())
        return digest.hexdigest()

    @torch.no_grad()
    def encode(self, digest: str, device: torch.device) -> Tensor:
        """Return an image's embeddings `[I, D]` on the host. The first call moves the tower."""
        if digest not in self._outputs:
            inputs = {name: x.to(device) for name, x in self.processor.pixels(digest).items()}
            inputs["pixel_values"] = inputs["pixel_values"].to(self._model.dtype)
            tiles = self._model.to(device).get_image_features(**inputs).pooler_output
            self._outputs[digest] = torch.cat(list(tiles)).cpu()
            self._num_bytes += self._outputs[digest].nbytes
        self._outputs.move_to_end(digest)
        embeddings_ID = self._outputs[digest]
        while self._num_bytes > EMBEDDING_CACHE_BYTES:
            self._num_bytes -= self._outputs.popitem(last=False)[1].nbytes
        return embeddings_ID

    def positions(self, token_ids_N: Tensor, images: Sequence[ImageTokens]) -> Tensor:
        """Return the positions `[3, N]` of one sequence, if the model `has_position_axes`."""
        if not images:
            return torch.arange(len(token_ids_N)).expand(3, -1)
        grids = torch.cat([self._grid(image.digest) for image in images])
        is_image = (token_ids_N < 0).int()[None]
        positions_31N: Tensor = self._model.get_rope_index(token_ids_N[None], is_image, grids)[0]
        return positions_31N[:, 0]

    def _read_grid(self, digest: str) -> Tensor:
        grid: Tensor = self.processor.pixels(digest)["image_grid_thw"]
        return grid


_TOWERS: WeakValueDictionary[tuple[str, ImageProcessor], Tower] = WeakValueDictionary()


def shared_tower(model: Path, processor: ImageProcessor, dtype: torch.dtype) -> Tower:
    """Load a model's tower, or return an equal one that another model already uses."""
    tower = Tower(model, processor, dtype)
    return _TOWERS.setdefault((tower.fingerprint, processor), tower)
