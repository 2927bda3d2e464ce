"""An emulator plugin that lowers the GPU path's size thresholds, so that tiny models cross them.

results/test-coverage.md lists their real values.
"""

from functools import partial

from tests.emulator.startup import after_import

FILE_BYTES = 1 << 16
LOWERED = {
    "recipes.fit.embeddings": {"SOLVED_TOKENS": 16},
    "recipes.fit.experts": {"EXPERT_TOKENS": 16},
    "recipes.fit.least_squares": {"SOLVED_ROWS": 24},
    "recipes.fit.mistakes": {"HEAD_TOKENS": 16},
    "recipes.fit.store": {"PAGE_BYTES": 4096},
    "models.megatron.checkpoint.direct_file": {"BLOCK_BYTES": 1 << 14},
    "models.megatron.checkpoint.reading": {"READ_BYTES": 4096},
    "models.megatron.sketch": {"BLOCK": {"cpu": 3000, "cuda": 3000}},
    "models.megatron.transport": {"SLAB_BYTES": 512},
    "inference.rollout.pool.connection": {"READ_BYTES": 64},
    "inference.rollout.store": {"GROUP_BYTES": 256},
    "launch.rundir": {"READ_BYTES": 4096},
    "inference.weight_sync.broadcast": {"PIECE_BYTES": 5000},
    "inference.weight_sync.mapped": {"MIN_BUFFER_BYTES": 5000},
    "algorithms.losses.head.vocabulary": {"CHUNK_ELEMENTS_GPU": 1, "CHUNK_ROW_MULTIPLE": 4},
    "algorithms.losses.head.projection": {"GPU_BLOCK_ELEMENTS": 1},
}
"""The constants of megadistill's modules."""


def _lower(values, module):
    for name, value in values.items():
        assert hasattr(module, name), f"{module.__name__} has no {name}"
        setattr(module, name, value)


def _shrink_files(hf_files):
    """Split the weights of exports, fits and weight syncs over several files."""
    create = hf_files.SafetensorsWriter.__init__
    hf_files.SafetensorsWriter.__init__ = lambda self, folder, _: create(self, folder, FILE_BYTES)


def _shrink_buckets(training):
    settings = training.DistributedDataParallelConfig
    training.DistributedDataParallelConfig = partial(settings, bucket_size=5000)


def _shrink_messages(executor):
    """Make vLLM send all but the smallest messages to its workers through a socket."""
    create = executor.MessageQueue.__init__

    def create_small(queue, *args, **kwargs):
        create(queue, *args, **kwargs | {"max_chunk_bytes": 256})

    executor.MessageQueue.__init__ = create_small


for _name, _values in LOWERED.items():
    after_import(f"megadistill.{_name}", partial(_lower, _values))
after_import("megadistill.models.convert.hf_files", _shrink_files)
after_import("megadistill.models.megatron.training", _shrink_buckets)
after_import("vllm.v1.executor.multiproc_executor", _shrink_messages)
