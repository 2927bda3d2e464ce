"""Rollout generation: vLLM engines in separate processes, and the client that drives them."""
