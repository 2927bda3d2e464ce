#!/usr/bin/env bash
# Goes from a fresh clone to a recovered model on a CPU. It installs the packages, fine-tunes a small
# specialist and runs `recover` on it. It then starts Slurm on this machine and submits a few steps of
# CaMOPD as a job. It ends with a conversation with the base model, the specialist and the recovered
# model. If it is interrupted, run it again to resume.
#
#   MEGADISTILL_NO_SLURM=1 tools/quickstart.sh    run without Slurm
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
base=HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
sft_config=configs/embedded/quickstart_specialist.yaml
specialist=runs/quickstart_specialist/export
domain=runs/quickstart_domain.jsonl
heldout=runs/quickstart_heldout.jsonl
recovery=runs/quickstart_recover
config=configs/embedded/quickstart_camopd.yaml
run=runs/quickstart_camopd
begun=$SECONDS

say() { printf '\n== %s  [%d:%02d]\n' "$*" $(((SECONDS - begun) / 60)) $(((SECONDS - begun) % 60)); }

say "1/6 Installing Python packages"
tools/setup_env.sh
PATH=$root/.venv/bin:$PATH

say "2/6 Fine-tuning SmolLM2-135M-Instruct to name the specialty of a medical question"
# Install Slurm in the background. Step 4 reports any failure.
if [[ -z ${MEGADISTILL_NO_SLURM:-} ]]; then slurm/local_cluster.sh install &>/dev/null & fi
megadistill download "$base"
export HF_HUB_OFFLINE=1
# A model's directory appears only once it is complete, so this step is skipped or resumed.
if [[ -f $specialist/config.json ]]; then
  echo "The specialist is already in $specialist."
else
  megadistill train "$sft_config"
fi

say "3/6 Recovering its general ability"
python tools/quickstart_rows.py "$sft_config" "$domain"
python tools/quickstart_rows.py "$sft_config" "$heldout" --heldout
# With so few held-out questions, a single answer is worth more than the default limit of 3%.
recover=(megadistill recover "$specialist" --base "$base" --domain "$domain" --domain-test "$heldout"
  --minutes 15 --max-domain-drop 0.25 --gpus 0 --output "$recovery")
echo "${recover[*]}"
"${recover[@]}"

say "4/6 Starting Slurm on this machine"
slurm=
wait
if [[ -z ${MEGADISTILL_NO_SLURM:-} ]] && slurm/local_cluster.sh start; then
  eval "$(slurm/local_cluster.sh env)"
  trap 'slurm/local_cluster.sh stop' EXIT
  slurm=yes
else
  echo "Slurm is not available, so the run uses 'megadistill train' instead."
fi

say "5/6 Showing a training job: four steps of CaMOPD on the recovered model"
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

say "6/6 Talking to the models"
python tools/quickstart_chat.py "$heldout" "Base model=$base" \
  "Before recover=$specialist" "After recover=$recovery/model"
echo
echo "A 135M model makes mistakes even before fine-tuning, and this recovery was a short one."
echo "The recovered model is in $root/$recovery/model"
echo "Its report is $root/$recovery/report.html"
echo "To talk to it yourself, see docs/serving.md."
say "Done"
