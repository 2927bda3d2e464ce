# yaml-language-server: $schema=../schemas/run.json
# The packaged health answers (model-written and unreviewed), as refined by SmolLM2-1.7B-Instruct. Merge this over
# raft_refined.yaml or raft_refined_sft.yaml to skip the refinement. results/studies/README.md#raft has the command that
# wrote them. They are in the repository, but not in the wheel.
#
# docs/studies is a link to results/studies. Keep this spelling, because the path is part of a run's identity and
# existing runs and stored results depend on it.
data:
  pools:
    refined:
      sources:
        - {kind: file, path: docs/studies/miniature_raft/refined.jsonl, prompt: question, answer: filtered}
    original:
      sources:
        - {kind: file, path: docs/studies/miniature_raft/refined.jsonl, prompt: question, answer: original}
    # Used for evaluation, whichever answers the run trains on.
    filtered:
      sources:
        - {kind: file, path: docs/studies/miniature_raft/refined.jsonl, prompt: question, answer: filtered}
evaluate:
  answers:
    refined: {pool: filtered}
