#!/usr/bin/env bash
# Installs what the tests need and runs them.
#
#   tools/test.sh [pytest arguments]           the unit tests, and one end-to-end run each of CaMOPD, RAFT and recover
#   tools/test.sh --fast [pytest arguments]    unit tests only: no subprocesses, Slurm or downloaded models
#   tools/test.sh --full [pytest arguments]    the tests of CI
#   tools/test.sh --rest [pytest arguments]    what --full adds to the default
#   tools/test.sh --all [pytest arguments]     also the extended tests: further faults, families and other variations
#   tools/test.sh --all --part 2/6             the second of six parts of those
#
# Installing Slurm needs root. Without Slurm, the tests marked `slurm` are skipped.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
tools/setup_env.sh --dev
if [[ " $* " == *" --fast "* ]]; then
  workers=2
else
  slurm/local_cluster.sh install || echo "Slurm is not available, so its tests are skipped."
  .venv/bin/megadistill download || echo "The small models are not available, so their tests are skipped."
  .venv/bin/hf download ibm-granite/granite-4.0-350m --revision bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2 \
    --include '*.json' --include '*.txt' --include '*.jinja' --quiet ||
    echo "Granite's tokenizer is not available, so its tests are skipped."
  .venv/bin/megadistill download sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2 ||
    echo "The multilingual encoder is not available, so its test is skipped."
  workers=3 # Many tests wait for Slurm, so it takes three workers to keep two cores busy.
fi
export OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 WANDB_MODE=offline
unset PYTHONDONTWRITEBYTECODE # Otherwise every engine would compile the same 7 MB of source.
exec .venv/bin/pytest --numprocesses="$workers" --dist=loadfile --no-loadscope-reorder "$@"
