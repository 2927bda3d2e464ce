"""Keep OpenMP threads from spinning on cores that other processes need.

By default, a thread that waits for another spins for milliseconds, even if the other one is waiting
for its core. On a busy machine, two threads then use 3 to 30 times the CPU time of one.
"""

import os

SPIN_COUNT = "1021"
"""Iterations before a thread sleeps: about 20 microseconds, so that threads that finish together
need not be woken. The unusual number tells a child process that the user did not choose it."""


def limit_spinning() -> None:
    """Make waiting threads sleep after a short spin, unless the user has chosen how they wait.

    OpenMP reads these variables when torch is imported. Child processes inherit them.
    """
    policy = os.environ.get("OMP_WAIT_POLICY")
    if not policy:
        os.environ["OMP_WAIT_POLICY"] = "PASSIVE"
        # Only GNU OpenMP, which torch's wheels use, reads this. It overrides the policy.
        os.environ.setdefault("GOMP_SPINCOUNT", SPIN_COUNT)
    elif policy != "PASSIVE" and os.environ.get("GOMP_SPINCOUNT") == SPIN_COUNT:
        # The user set a policy for this process only, as with `cluster.environment`.
        del os.environ["GOMP_SPINCOUNT"]
