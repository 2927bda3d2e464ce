"""Python imports this at start-up when its directory is on PYTHONPATH."""

import tests.site.sitecustomize  # This file shadows it.
from tests.emulator.startup import install

install()
tests.site.sitecustomize.hand_over_to_fork_server()
