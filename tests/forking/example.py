"""A command for the tests of forking: it describes its process, then runs a line from its input."""

import json
import os
import signal
import socket
import sys
from pathlib import Path

if __name__ == "__main__":
    is_preloaded = "numpy.random" in sys.modules
    import numpy as np

    inherited = {
        "argv": sys.argv,
        "path": sys.path,
        "directory": str(Path.cwd()),
        "environment": {name: text for name, text in os.environ.items() if name[0] != "_"},
        "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "cores": sorted(os.sched_getaffinity(0)),
        "umask": os.umask(0),
        "host": socket.gethostname(),
    }
    random = np.random.random()
    own = {"is_preloaded": is_preloaded, "pid": os.getpid(), "random": random}
    print(json.dumps(own | {"inherited": inherited}), flush=True)  # noqa: T201
    exec(sys.stdin.readline())
