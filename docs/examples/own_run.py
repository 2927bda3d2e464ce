"""Train on this machine from Python, then read the run's metrics.

Usage: python docs/examples/own_run.py CONFIG [KEY=VALUE ...]
"""

import sys

import megadistill

config = megadistill.load(megadistill.RunConfig, sys.argv[1], sys.argv[2:])

# Print the sbatch script and the process layout without submitting anything.
megadistill.submit(config, dry_run=True)

# Train here. On a cluster, use megadistill.submit(config).run.wait() instead.
if exit_code := megadistill.run_here(config):
    sys.exit(exit_code)

run = megadistill.Run.of(config)
for row in run.metrics().dropna(subset="loss").itertuples():
    print(f"step {row.step}: {row.branch}, loss {row.loss:.4f}")
print("The trained student is in", run.export_dir)
