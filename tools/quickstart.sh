#!/usr/bin/env bash
# Goes from a fresh clone to a recovered model on a CPU. It installs the packages, fine-tunes a small
# specialist, starts Slurm on this machine, runs CaMOPD as a job, and prints the result and some
# answers before and after. If it is interrupted, run it again to resume.
#
#   MEGADISTILL_NO_SLURM=1 tools/quickstart.sh    run without Slurm
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
config=configs/embedded/quickstart.yaml
run=runs/quickstart
begun=$SECONDS

say() { printf '\n== %s  [%d:%02d]\n' "$*" $(((SECONDS - begun) / 60)) $(((SECONDS - begun) % 60)); }

say "1/5 Installing Python packages"
tools/setup_env.sh
PATH=$root/.venv/bin:$PATH

say "2/5 Downloading SmolLM2-135M-Instruct and fine-tuning a medical specialist"
# Install Slurm in the background. The next step reports any failure.
if [[ -z ${MEGADISTILL_NO_SLURM:-} ]]; then slurm/local_cluster.sh install &>/dev/null & fi
megadistill download HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
export HF_HUB_OFFLINE=1
cache=${MEGADISTILL_CACHE:-$HOME/.cache/megadistill}
if [[ -d $cache/smollm2-135m-medical ]]; then
  echo "Using the specialist in $cache"
else
  rm -rf runs/sft_medical_embedded
  megadistill train configs/embedded/sft_medical.yaml
fi

say "3/5 Starting Slurm on this machine"
slurm=
wait
if [[ -z ${MEGADISTILL_NO_SLURM:-} ]] && slurm/local_cluster.sh start; then
  eval "$(slurm/local_cluster.sh env)"
  trap 'slurm/local_cluster.sh stop' EXIT
  slurm=yes
else
  echo "Slurm is not available, so the run uses 'megadistill train' instead."
fi

say "4/5 Recovering the specialist's general ability with CaMOPD"
mkdir -p runs
if [[ $slurm ]]; then
  job=$(sbatch --parsable --output=runs/slurm-%j.out slurm/camopd_medical.sh "$config")
  echo "job $job: sbatch slurm/camopd_medical.sh $config"
else
  megadistill train "$config" >runs/train.out 2>&1 &
  trainer=$!
fi
# A run that is rejected, for example for lack of disk space, never starts and cannot be watched.
until [[ -e $run/config.yaml ]]; do
  sleep 1
  if [[ $slurm ]]; then
    [[ $(squeue --noheader --jobs="$job" 2>&1) ]] && continue
  else
    kill -0 "$trainer" 2>/dev/null && continue
  fi
  [[ ! -e $run/config.yaml ]] || break
  tail -n 20 "runs/${job:+slurm-$job}${trainer:+train}.out" >&2
  exit 1
done
megadistill status "$run" --watch

say "5/5 Writing the report, with answers before and after"
megadistill report "$run" --answers general=3 --answers medical=1 --answer-tokens 96
echo "The recovered model is in $root/$run/export"
say "Done"
