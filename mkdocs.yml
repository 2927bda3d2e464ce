site_name: megadistill
site_description: "On-policy distillation for Slurm: CaMOPD and RAFT on Megatron-Core and vLLM, without Ray."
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
  - Overview: index.md
  - Start here:
      - 1. Install: installation.md
      - 2. CaMOPD: camopd.md
      - 3. RAFT: raft.md
      - 4. Python and conversion: python.md
      - 5. Recipes: recipes.md
  - Evidence:
      - Benchmarks: benchmarks.md
      - What has been tested: status.md
  - Designing a training run:
      - Your own domain: own-domain.md
      - Concepts and glossary: concepts.md
      - Configuration: configuration.md
      - Methods: methods.md
      - Teachers: teachers.md
      - Task rewards: rewards.md
      - Tools and environments: environments.md
  - Running and tuning it:
      - Monitoring: monitoring.md
      - Checkpoints and resuming: resuming.md
      - Performance: performance.md
      - Scaling: scaling.md
      - Metrics and logs: reference/metrics.md
      - Rollout engines: reference/rollout-engines.md
  - Measuring models:
      - Evaluation: evaluation.md
      - Studies: studies.md
      - Ability probes: reference/ability-probes.md
      - Conversation checks: reference/conversation-checks.md
      - Measuring mixed use: reference/mixed-use.md
      - Answer parsing: reference/answer-parsing.md
      - Evaluation protocols: reference/evaluation-protocols.md
  - Data and models:
      - Data: data.md
      - Chat templates: chat-templates.md
      - Models: models.md
      - Data formats: reference/data-formats.md
      - Derived data: reference/derived-data.md
      - Model files: reference/model-files.md
  - Setup and problems:
      - Troubleshooting: troubleshooting.md
      - pip and containers: packages.md
      - Slurm: slurm.md
      - Slurm behavior: reference/slurm-behavior.md
      - What verify checks: reference/verify.md
      - Compatibility: compatibility.md
      - Older releases: reference/older-releases.md
  - Writing code:
      - Python API: api.md
      - Extending: extending.md
      - Architecture: architecture.md
  - The recipes:
      - Diagnose: diagnose.md
      - Recover: recover.md
      - Reading the result: results.md
      - Recipes on a cluster: cluster.md
      - Adjusting a recovery: adjusting.md
      - Personas and languages: scope.md
      - Serving: serving.md
      - The closed-form fit: fit.md
      - Specialize: specialize.md
      - Pipeline rules: reference/pipeline-rules.md
      - The mixture: reference/contexts.md
      - Training for mixed use: reference/mixed-training.md
  - Commands and settings:
      - Command line: reference/cli.md
      - Training runs: reference/run.md
      - Evaluations: reference/eval.md
      - Refinements: reference/refine.md
      - Data preparation: reference/prepare.md
      - Generated prompts: reference/prompts.md
      - Questions about documents: reference/questions.md
      - Campaigns: reference/campaign.md
      - Studies: reference/study.md
      - Diagnose: reference/diagnose.md
      - Recover: reference/recover.md
      - Specialize: reference/specialize.md
      - The fit: reference/fit.md
