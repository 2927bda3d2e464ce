#!/bin/bash
# Submit an evaluation: one Slurm array generates answers, another scores them, and a small job
# writes the results table.
#
#   sbatch slurm/eval.sh [CONFIG] [key=value ...]
#
# CONFIG defaults to configs/eval/medical.yaml. This job only submits the others, with the resources
# in the config's `cluster` section, and its log says how to monitor them. Submitting it again skips
# completed work. It requests no GPU, so use a partition that allows that, e.g.
# sbatch --partition=cpu ... See slurm/env.sh for site settings.
#SBATCH --job-name=eval
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=2
#SBATCH --mem=8G
#SBATCH --time=01:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
set -euo pipefail
: "${SLURM_JOB_ID:?is not set. Submit this script with: sbatch slurm/eval.sh [CONFIG] [key=value ...]}"

# Slurm runs a copy of this script from its spool directory. Look for the checkout in
# MEGADISTILL_PROJECT, then next to the submitted file (scontrol may fail if the controller is
# down), then in the submission directory.
found=$(scontrol show job "$SLURM_JOB_ID" | sed -n 's|^ *Command=\(.*\)/slurm/eval.sh.*|\1|p') || true
project=${MEGADISTILL_PROJECT:-${found%%$'\n'*}}
[[ -f $project/slurm/env.sh ]] || project=$SLURM_SUBMIT_DIR
[[ -f $project/slurm/env.sh ]] || echo "Set MEGADISTILL_PROJECT to your megadistill checkout." >&2
# shellcheck source=slurm/env.sh
source "$project/slurm/env.sh"
run_eval configs/eval/medical.yaml "$@"
