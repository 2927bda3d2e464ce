# yaml-language-server: $schema=../schemas/study.json
# main.yaml on a CPU, with SmolLM2-135M. Repeat the command until all runs are finished. To continue
# on another machine, copy the results directory there.
#
#   megadistill study configs/studies/main_embedded.yaml --local --minutes 110
include: [main.yaml, _embedded.yaml]
name: main_embedded
before:
  merge:
    args: [merge, HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac, "cache:smollm2-135m-medical", ./runs/merged_medical_embedded]
    needs: [specialist]
methods:
  merged: [configs/mopd/medical.yaml, student.path=./runs/merged_medical_embedded, steps=1, optimizer.lr=1.0e-12]
results_dir: ./runs/figures/main_embedded
