"""Text generation for refinement and evaluation: offline vLLM, served models and remote APIs."""
