"""The size of a vision tower, from its `config.json`, which is all that `plan` downloads."""

from dataclasses import dataclass
from pathlib import Path
from typing import Self

from megadistill.common.utils.model_files import read_settings
from megadistill.data.images.families import IMAGE_FAMILIES, SUPPORTED
from megadistill.data.images.processing import quiet_transformers


@dataclass(frozen=True, slots=True)
class TowerSize:
    """A tower's layers. Its projector, and the cost of attention, are left out."""

    parameters: int = 0
    patches_per_token: int = 0

    @classmethod
    def of(cls, model: Path) -> Self:
        """Read a model's tower. Raises `ValueError` if it has none that is supported."""
        config = read_settings(model / "config.json")
        if config.get("model_type") not in IMAGE_FAMILIES:
            raise ValueError(f"student: the run has images, but {SUPPORTED}")
        from transformers import AutoConfig  # noqa: PLC0415 - slow to import; it has the defaults

        with quiet_transformers():
            whole = AutoConfig.from_pretrained(model)
        tower = whole.vision_config
        layers = getattr(tower, "depth", None) or tower.num_hidden_layers
        parameters = (
            layers * tower.hidden_size * (4 * tower.hidden_size + 2 * tower.intermediate_size)
        )
        merged = getattr(whole, "scale_factor", None) or getattr(tower, "spatial_merge_size", None)
        if merged is None:  # Gemma 3 pools a fixed number of patches.
            patches = (tower.image_size // tower.patch_size) ** 2
            return cls(parameters, patches // whole.mm_tokens_per_image)
        return cls(parameters, merged**2)

    @property
    def flops_per_token(self) -> int:
        return 2 * self.parameters * self.patches_per_token
