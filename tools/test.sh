#!/usr/bin/env bash
# Installs what the tests need and runs them all: tools/test.sh [pytest arguments]
# Slurm's packages are installed when root; without them the tests marked `slurm` are skipped.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
tools/setup_env.sh --dev
slurm/local_cluster.sh install || echo "the tests marked slurm are skipped"
.venv/bin/megadistill download || echo "the tests of the real small models are skipped"
export OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 WANDB_MODE=offline
unset PYTHONDONTWRITEBYTECODE  # every engine would compile the same 7 MB of source
# Many tests wait for Slurm, so three files at a time keep two cores busy.
exec .venv/bin/pytest --numprocesses=3 --dist=loadfile --no-loadscope-reorder "$@"
