"""Multi-turn episodes with tools and environments, which run in worker processes."""
