"""Record `recover` and `specialize` in the layout that `simulated_pipelines.py` describes.

`regenerate.py` runs this under a release, with that release's simulation and the inputs of 0.7.
"""

import json
import shutil
import sys
from pathlib import Path

from tests.migrations.simulated_pipelines import OUTPUT, StoredRecipe

STOPS = ("rows", "conversations", "evaluate")


def record(name):
    """Store a scenario's directory at each stop and when it has finished, and describe its end."""
    recipe = StoredRecipe("0.7", name)
    for stop in (*STOPS, "finished"):
        recipe.failing = (stop,)
        code = recipe.rerun(*["probes=0"] * recipe.command.startswith("recover"))
        assert stop == "finished" or (code, recipe.started[-1]) == (2, stop)
        shutil.copytree(OUTPUT, Path(name, stop))
    shutil.rmtree(OUTPUT)
    return {"code": code, "stages": STOPS}


if __name__ == "__main__":
    ends = {name: record(name) for name in ("recover", "specialize")}
    Path(sys.argv[1]).write_text(json.dumps(ends, indent=1) + "\n")
