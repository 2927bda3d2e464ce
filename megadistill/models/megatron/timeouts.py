"""How long trainer ranks wait for each other.

While one rank waits for a server, the others wait for that rank. Their timeout must expire last, so
that a slow server gets the time that its settings allow, and a hung one is named in the error.
"""

from datetime import timedelta

from megadistill.config.schema import RunConfig

SLACK = timedelta(minutes=30)
"""The time allowed for a rank's own work, on top of its longest wait."""
TEXTS_WAIT_S = 3600.0
"""How long to wait for another run that is sampling the same held-out texts, in seconds."""


def group_timeout(config: RunConfig) -> timedelta:
    """Return the timeout of the process groups and their store."""
    startup_s = 0.0  # Rank 0 waits for the engines and then for each teacher, with no collective.
    waits_s = [0.0 if config.evaluate.texts is None else TEXTS_WAIT_S]
    if (rollout := config.rollout) is not None:
        startup_s += rollout.start_timeout_s
        # A request may first have to wait for the round that is being sampled ahead.
        waits_s.append(rollout.timeout_s * (2 if rollout.max_staleness else 1))
    for teacher in config.teachers.values():
        if teacher.serve is not None:
            startup_s += teacher.serve.start_timeout_s
            waits_s.append(teacher.serve.timeout_s)
        elif teacher.endpoint is not None:
            startup_s += teacher.endpoint.tries * teacher.endpoint.timeout_s
    return timedelta(seconds=max(startup_s, *waits_s)) + SLACK


def join_delay(config: RunConfig) -> timedelta:
    """Return how late rank 0 may join the others, because it first waits for colocated engines."""
    rollout = config.rollout
    if rollout is None or rollout.placement != "colocated":
        return timedelta()
    return timedelta(seconds=rollout.start_timeout_s)
