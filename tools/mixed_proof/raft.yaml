# The RAFT baseline, with the rows, batch size and learning rate of specialist.yaml. It has fewer steps, since each
# costs about three times as much. As in `specialize`, a model this small does not refine the answers.
include: specialist.yaml
name: raft
steps: 64
runs_dir: ./runs/mixed_proof/tofu/runs
teachers:
  original: {path: HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac}
algorithm: {kind: raft, pool: domain, teacher: original, max_tokens: 512}
rollout: {max_tokens: 16}
