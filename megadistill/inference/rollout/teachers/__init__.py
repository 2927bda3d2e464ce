"""Teachers that vLLM serves, inside the job or at an endpoint."""
