"""The `environment` benchmark, in which systems play episodes and are scored by their reward."""
