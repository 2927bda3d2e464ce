"""An emulator plugin with which engines take their whole `memory_fraction`, as for long contexts."""

from tests.emulator.startup import after_import

after_import(
    "megadistill.inference.backend.gpu_cache",
    lambda module: setattr(module, "MIN_CACHE_BYTES", 1 << 40),
)
