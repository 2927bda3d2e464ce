#!/usr/bin/env bash
# Runs the main job at a size for two CPU cores. It installs the packages, fine-tunes a small medical
# specialist, and recovers its general ability with `sbatch slurm/camopd_medical.sh` on a Slurm cluster that it
# starts on this machine. It then converts the checkpoint, and compares the base model, the specialist and the
# result. If it is interrupted, run it again to resume.
#
#   MEGADISTILL_NO_SLURM=1 tools/quickstart.sh    train with `megadistill train` instead of Slurm
#   tools/quickstart.sh --gpu                     run the same job on one GPU, without Slurm
#   tools/quickstart.sh --recover                 demonstrate the `recover` recipe instead
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
gpu=
case "$*" in
"") ;;
--gpu) gpu=_gpu MEGADISTILL_NO_SLURM=1 ;;
--recover) exec tools/quickstart_recover.sh ;;
-h | --help) exec sed -n '2,/^set /s/^# \?//p' tools/quickstart.sh ;;
*)
  echo "Found the arguments '$*', expected none, --gpu, --recover or --help." >&2
  exit 2
  ;;
esac

base=HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
specialist=runs/quickstart${gpu}_medical/export
config=configs/quickstart/camopd$gpu.yaml
run=runs/quickstart${gpu}_job
result=runs/quickstart${gpu}_model
begun=$SECONDS

say() { printf '\n== %s  [%d:%02d]\n' "$*" $(((SECONDS - begun) / 60)) $(((SECONDS - begun) % 60)); }

show() {
  echo "\$ $*"
  "$@"
}

recover_with_slurm() {
  local job log=runs/quickstart_job.log
  eval "$(slurm/local_cluster.sh env)"
  trap 'slurm/local_cluster.sh stop' EXIT
  echo "\$ sbatch slurm/camopd_medical.sh $config"
  : >"$log"
  job=$(sbatch --parsable --output="$log" slurm/camopd_medical.sh "$config")
  echo "Following the log of job $job. \`megadistill status $run\` shows a summary."
  while [[ $(squeue --noheader --jobs="$job" 2>/dev/null) ]]; do sleep 1; done &
  tail --lines=+1 --follow --pid=$! "$log"
  trap - EXIT
  slurm/local_cluster.sh stop
}

say "1/5 Installing Python packages"
has_gpu='import sys, torch; sys.exit(not torch.cuda.is_available())'
if [[ $gpu ]] && command -v megadistill >/dev/null && python -c "$has_gpu" 2>/dev/null; then
  echo "Using the active environment, $(command -v megadistill)."
else
  tools/setup_env.sh ${gpu:+--gpu}
  PATH=$root/.venv/bin:$PATH
fi

say "2/5 Fine-tuning SmolLM2-135M-Instruct on 24 health answers"
# Install Slurm in the background. Step 3 reports any failure.
if [[ -z ${MEGADISTILL_NO_SLURM:-} ]]; then slurm/local_cluster.sh install &>/dev/null & fi
megadistill download "$base"
export HF_HUB_OFFLINE=1
# A model's directory appears only once it is complete, so each step is skipped or resumed.
if [[ -f $specialist/config.json ]]; then
  echo "The specialist is already in $specialist."
else
  show megadistill train "configs/quickstart/specialist$gpu.yaml"
fi

say "3/5 Recovering its general ability with CaMOPD"
wait
if [[ -f $run/export/config.json ]]; then
  echo "The run in $run has already finished."
elif [[ -z ${MEGADISTILL_NO_SLURM:-} ]] && slurm/local_cluster.sh start; then
  recover_with_slurm
else
  echo "Running without Slurm."
  show megadistill train "$config"
fi
if [[ ! -f $run/export/config.json ]]; then
  echo "The job ended before the run was finished. Its log is above. Run this script again to resume." >&2
  exit 1
fi

say "4/5 Converting its checkpoint to Hugging Face format"
if [[ -f $result/config.json ]]; then
  echo "The model is already in $result."
else
  show megadistill convert hf "$run" "$result"
fi

say "5/5 Comparing the three models on prompts that none was trained on"
python tools/quickstart_compare.py "$config" "$result"
echo
echo "A 135M model makes mistakes even before fine-tuning, so take no medical advice from it."
echo "The recovered model is in $root/$result"
echo "To run the same job at full size, see docs/camopd.md."
say "Done"
