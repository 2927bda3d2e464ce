"""Python imports this at start-up when its directory is on PYTHONPATH."""

import tests.site.sitecustomize  # noqa: F401 - this file shadows it
from tests.emulator.startup import install

install()
