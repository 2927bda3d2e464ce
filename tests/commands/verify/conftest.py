"""The environment of the tests that run `megadistill verify`."""

import os
from pathlib import Path


def with_warm_vllm_cache():
    """Share the other tests' vLLM cache. With an empty one, vLLM inspects each model class again."""
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    return {"VLLM_CACHE_ROOT": str(Path(cache, "vllm").expanduser()), **os.environ}
