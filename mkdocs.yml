site_name: megadistill
site_description: On-policy distillation on Slurm with Megatron-Core and vLLM
docs_dir: docs
site_dir: site
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy, toc.follow]
  palette:
    - {scheme: default, toggle: {icon: material/weather-night, name: Dark}}
    - {scheme: slate, toggle: {icon: material/weather-sunny, name: Light}}
hooks: [tools/docs_reference.py]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options: {show_root_heading: true, show_source: false, show_signature_annotations: true, separate_signature: true}
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.snippets: {check_paths: true}
# docs/studies is a link to raw data; see results/README.md.
exclude_docs: |
  examples/
  /studies/
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}
nav:
  - Getting started:
      - Overview: index.md
      - Installation: installation.md
      - Recovering a specialist: recover.md
      - The closed-form fit: fit.md
      - Your own domain: own-domain.md
      - Status: status.md
      - Benchmarks: benchmarks.md
  - Training:
      - Configuration: configuration.md
      - Methods: methods.md
      - Teachers: teachers.md
      - Task rewards: rewards.md
      - Specialize and RAFT: raft.md
      - Data: data.md
      - Chat templates: chat-templates.md
      - Models: models.md
  - Running:
      - Slurm: slurm.md
      - Checkpoints and resuming: resuming.md
      - The rollout log: rollout-log.md
      - The engine protocol: engine-protocol.md
      - Performance: performance.md
      - Scaling: scaling.md
      - Troubleshooting: troubleshooting.md
  - Measuring:
      - Results of recover and specialize: results.md
      - Evaluation: evaluation.md
      - Studies: studies.md
  - Developing:
      - Python API: api.md
      - Extending: extending.md
      - Architecture: architecture.md
      - Compatibility: compatibility.md
  - Reference:
      - Command line: reference/cli.md
      - Recover: reference/recover.md
      - Specialize: reference/specialize.md
      - Fits: reference/fit.md
      - Training runs: reference/run.md
      - Evaluations: reference/eval.md
      - Refinements: reference/refine.md
      - Data preparation: reference/prepare.md
      - Generated prompts: reference/prompts.md
      - Campaigns: reference/campaign.md
      - Studies: reference/study.md
