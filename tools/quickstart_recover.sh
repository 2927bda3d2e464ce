#!/usr/bin/env bash
# Demonstrates the `recover` recipe on a CPU, as `tools/quickstart.sh --recover`. It installs the packages,
# fine-tunes a small model until it answers nearly everything with a label, and recovers it. It ends with a
# conversation with each of the three models. If it is interrupted, run it again to resume.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
base=HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac
sft_config=configs/embedded/quickstart_specialist.yaml
specialist=runs/quickstart_specialist/export
domain=runs/quickstart_domain.jsonl
heldout=runs/quickstart_heldout.jsonl
recovery=runs/quickstart_recover
begun=$SECONDS

say() { printf '\n== %s  [%d:%02d]\n' "$*" $(((SECONDS - begun) / 60)) $(((SECONDS - begun) % 60)); }

say "1/4 Installing Python packages"
tools/setup_env.sh
PATH=$root/.venv/bin:$PATH

say "2/4 Fine-tuning SmolLM2-135M-Instruct to name the specialty of a medical question"
megadistill download "$base"
export HF_HUB_OFFLINE=1
# A model's directory appears only once it is complete, so this step is skipped or resumed.
if [[ -f $specialist/config.json ]]; then
  echo "The specialist is already in $specialist."
else
  megadistill train "$sft_config"
fi

say "3/4 Recovering its general ability"
python tools/quickstart_rows.py "$sft_config" "$domain"
python tools/quickstart_rows.py "$sft_config" "$heldout" --heldout
# With so few held-out questions, a single answer is worth more than the default limit of 3%.
recover=(megadistill recover "$specialist" --base "$base" --domain "$domain" --domain-test "$heldout"
  steps=40 ifeval=0 probes=0 --max-domain-drop 0.25 --gpus 0 --output "$recovery")
echo "${recover[*]}"
"${recover[@]}"

say "4/4 Talking to the models"
python tools/quickstart_chat.py "$heldout" "Base model=$base" \
  "Before recover=$specialist" "After recover=$recovery/model"
echo
echo "A 135M model makes mistakes even before fine-tuning, and this recovery was a short one."
echo "The recovered model is in $root/$recovery/model"
echo "Its report is $root/$recovery/report.html"
echo "To talk to it yourself, see docs/python.md#on-a-cpu."
say "Done"
