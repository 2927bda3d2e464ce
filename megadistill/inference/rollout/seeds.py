"""Deterministic sampling seeds, so that repeating a step in any process repeats its text."""

import hashlib

SEEDS = 1 << 31


def seed_for(run_seed: int, step: int, prompt_id: str, sample: int = 0) -> int:
    """Derive a seed in [0, 2^31) for response number `sample` to a prompt at a step."""
    # Python's own hash() differs between processes.
    key = f"{run_seed}/{step}/{sample}/{prompt_id}".encode()
    return int.from_bytes(hashlib.sha256(key).digest()[:8], "big") % SEEDS
