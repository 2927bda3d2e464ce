"""Record how a release resolves its shipped configs: `python resolved_configs.py OUTPUT`.

`regenerate.py` runs this under each release, so it must not import anything from `tests`.
"""

import json
import sys
from pathlib import Path

from megadistill import config


def resolved_configs(root):
    """Return each shipped run config as the release stored it in a run directory."""
    resolved = {}
    for file in sorted(root.rglob("[!_]*.yaml")):
        try:
            if hasattr(config, "KINDS"):
                resolved[str(file)] = config.dump(config.load(config.RunConfig, file))
            else:
                resolved[str(file)] = config.dump_config(config.load_config(file))
        except ValueError:
            continue  # It is another kind of config.
    return resolved


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(resolved_configs(Path("configs"))))
