"""megadistill: on-policy distillation on Slurm with Megatron-Core and vLLM."""

from megadistill.compat import importer
from megadistill.support.media_packages import guard_against_broken_packages

__version__ = "0.2.0"

importer.install()
guard_against_broken_packages()
