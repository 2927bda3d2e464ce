#!/bin/bash
# A closed-form fit on 2 nodes x 8 GPUs, which divide the calibration rows among them.
#
#   sbatch slurm/fit.sh SPECIALIST TARGET --base BASE --domain FILE [OPTIONS]
#   sbatch slurm/fit.sh CONFIG [key=value ...]
#
# The arguments are those of `megadistill convert fit`, and TARGET must be on a file system that all
# nodes share. Override the #SBATCH options below on the command line, e.g. sbatch --nodes=1 ...
# A requeued job resumes after its last finished block, and so does the same command if you submit
# it again. See slurm/env.sh for site settings.
#SBATCH --job-name=fit
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
set -euo pipefail
: "${SLURM_JOB_ID:?is not set. Submit this script with: sbatch slurm/fit.sh SPECIALIST TARGET --base BASE --domain FILE}"

# Slurm runs a copy of this script from its spool directory. Look for the checkout in
# MEGADISTILL_PROJECT, then next to the submitted file (scontrol may fail if the controller is
# down), then in the submission directory.
found=$(scontrol show job "$SLURM_JOB_ID" | sed -n 's|^ *Command=\(.*\)/slurm/fit.sh.*|\1|p') || true
project=${MEGADISTILL_PROJECT:-${found%%$'\n'*}}
[[ -f $project/slurm/env.sh ]] || project=$SLURM_SUBMIT_DIR
[[ -f $project/slurm/env.sh ]] || echo "Set MEGADISTILL_PROJECT to your megadistill checkout." >&2
# shellcheck source=slurm/env.sh
source "$project/slurm/env.sh"
run_fit "$@"
