"""Weight sync: the transports that bring the trainer's weights to running rollout engines."""
