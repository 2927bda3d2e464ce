#!/bin/bash
# Check that training works on a GPU node. Make this your first job on a new cluster.
#
#   sbatch slurm/verify.sh [--quick] [--only STAGE,...]
#   sbatch --nodes=2 slurm/verify.sh     Also test NCCL between nodes.
#
# It also trains tiny models in the layout of slurm/camopd_medical.sh, in bf16 and in FP8.
# It needs no model and no internet access. It prints a table of results at the end of its log and
# writes verify.md, verify.json and bug-report.json to ./verify. See slurm/env.sh for site settings.
#SBATCH --job-name=verify
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=02:00:00
#SBATCH --output=%x-%j.log
set -euo pipefail
: "${SLURM_JOB_ID:?is not set. Submit this script with: sbatch slurm/verify.sh [--quick] [--only STAGE,...]}"

# Slurm runs a copy of this script from its spool directory. Look for the checkout in
# MEGADISTILL_PROJECT, then next to the submitted file (scontrol may fail if the controller is
# down), then in the submission directory.
found=$(scontrol show job "$SLURM_JOB_ID" | sed -n 's|^ *Command=\(.*\)/slurm/verify.sh.*|\1|p') || true
project=${MEGADISTILL_PROJECT:-${found%%$'\n'*}}
[[ -f $project/slurm/env.sh ]] || project=$SLURM_SUBMIT_DIR
[[ -f $project/slurm/env.sh ]] || echo "Set MEGADISTILL_PROJECT to your megadistill checkout." >&2
# shellcheck source=slurm/env.sh
source "$project/slurm/env.sh"
run_verify "$@"
