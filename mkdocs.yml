site_name: megadistill
site_description: "On-policy distillation for Slurm: CaMOPD and RAFT on Megatron-Core and vLLM, without Ray."
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.sections, content.code.copy, toc.follow]
hooks: [tools/mkdocs_hooks.py]
markdown_extensions: [tables, pymdownx.highlight, pymdownx.superfences, toc: {permalink: true}]
nav:
  - Overview: index.md
  - Start here: [installation.md, camopd.md, raft.md, python.md]
  - Training: [configuration.md, methods.md, rewards.md, data.md, models.md]
  - Jobs: [slurm.md, running.md, performance.md]
  - Results: [evaluation.md, benchmarks.md]
  - Writing code: [extending.md]
  - Recipes: [recipes.md, diagnose.md]
  - Reference:
      - reference/cli.md
      - reference/api.md
      - reference/run.md
      - reference/eval.md
      - reference/refine.md
      - reference/prepare.md
      - reference/prompts.md
      - reference/questions.md
      - reference/campaign.md
      - reference/study.md
      - reference/diagnose.md
      - reference/recover.md
      - reference/specialize.md
      - reference/mixture.md
      - reference/recipe_eval.md
      - reference/fit.md
      - reference/shared.md
