"""Text generation with vLLM and remote APIs: rollouts, batches, served models and episodes."""
