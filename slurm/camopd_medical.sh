#!/bin/bash
# The CaMOPD paper's medical run on 4 nodes x 8 GPUs: a medical model recovers its general ability.
#
#   sbatch slurm/camopd_medical.sh [CONFIG] [key=value ...]
#
# CONFIG defaults to configs/camopd/medical.yaml, which the #SBATCH options below are sized for.
# Override them on the command line, e.g. sbatch --nodes=3 --partition=hopper slurm/...
# That config's layout follows the number of nodes. So does that of the far cheaper
# configs/camopd/medical_short.yaml, which needs only --nodes=1. See docs/camopd.md.
# 15 minutes before the time limit, or on preemption, the run checkpoints and requeues itself. It
# resumes automatically until it is done. See slurm/env.sh for site settings.
#SBATCH --job-name=camopd-medical
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=USR1@900
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
set -euo pipefail
: "${SLURM_JOB_ID:?is not set. Submit this script with: sbatch slurm/camopd_medical.sh [CONFIG] [key=value ...]}"

# Slurm runs a copy of this script from its spool directory. Look for the checkout in
# MEGADISTILL_PROJECT, then next to the submitted file (scontrol may fail if the controller is
# down), then in the submission directory.
found=$(scontrol show job "$SLURM_JOB_ID" | sed -n 's|^ *Command=\(.*\)/slurm/camopd_medical.sh.*|\1|p') || true
project=${MEGADISTILL_PROJECT:-${found%%$'\n'*}}
[[ -f $project/slurm/env.sh ]] || project=$SLURM_SUBMIT_DIR
[[ -f $project/slurm/env.sh ]] || echo "Set MEGADISTILL_PROJECT to your megadistill checkout." >&2
# shellcheck source=slurm/env.sh
source "$project/slurm/env.sh"
run_nodes configs/camopd/medical.yaml "$@"
