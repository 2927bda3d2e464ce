# The RAFT baseline for the thinking model, with the rows of unthinking.yaml. As in `specialize`, answers without a
# thought are trained with thinking off.
include: unthinking.yaml
name: raft
runs_dir: ./runs/mixed_proof/thinking/runs
teachers:
  original: {path: ./runs/thinker/export}
algorithm: {kind: raft, pool: domain, teacher: original, max_tokens: 512}
data: {keep_thinking: true}
rollout: {max_tokens: 16}
