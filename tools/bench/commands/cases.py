"""What is timed: a case for each command and public function, or the reason why it has none."""

import shlex
from dataclasses import dataclass, replace

BOTH = (1, 10)
USUAL = (1,)


@dataclass(frozen=True, slots=True)
class Case:
    """One row of the table. It runs in the directory of its inputs, and `out` is deleted after it."""

    name: str
    """The command, or the function with `()`. A variant follows a comma."""
    words: tuple[str, ...]
    """The arguments of `python`, with the placeholders of `runner.Workspace.fill`."""
    size: str
    """The usual input."""
    scales: tuple[int, ...] = BOTH
    baseline: str = ""
    """A function of `baselines`, with its arguments."""
    needs: str = ""
    """The case whose output this one reads."""
    exit_codes: tuple[int, ...] = (0,)


def command(
    name: str,
    arguments: str,
    size: str,
    scales: tuple[int, ...] = BOTH,
    baseline: str = "",
    needs: str = "",
) -> Case:
    """Build the case of a command."""
    words = ("-m", "megadistill", *name.partition(",")[0].split(), *shlex.split(arguments))
    return Case(name, words, size, scales, baseline, needs)


def function(
    name: str,
    code: str,
    size: str,
    scales: tuple[int, ...] = BOTH,
    baseline: str = "",
    needs: str = "",
) -> Case:
    """Build the case of a function. In `code`, the package is `m`."""
    return Case(name, ("-c", f"import megadistill as m; {code}"), size, scales, baseline, needs)


MEDICAL = "{root}/configs/camopd/medical.yaml"
PAPER = "The paper's config"
ROWS = "3,000 rows"
WEIGHTS = "59 MB per model"
STEPS = "200 steps"
TINY = "2 steps of 4 prompts"
LONG_RUN = Case(
    "long run", ("-m", "tools.bench.commands.long_run", "{steps}"), STEPS, needs="train"
)
"""A step that prepares inputs, and is not a row of the table."""
LONG = LONG_RUN.name
PAIR = "./domain --base ./general"
PYTHON_PAIR = "'./domain', base='./general'"

CASES = (
    command("--help", "", "", USUAL),
    command("recipes list", "", "", USUAL),
    command("recipes copy", "camopd/medical out", PAPER, USUAL),
    command("config schema", "", "", USUAL),
    command("config show", MEDICAL, PAPER, USUAL),
    command("config check", MEDICAL, PAPER, USUAL),
    command("submit, dry run", f"{MEDICAL} --dry-run", PAPER, USUAL),
    command("config check, with models", "sft.yaml --models", ROWS, baseline="tokenize"),
    command("data show", "sft.yaml", ROWS, baseline="tokenize"),
    command(
        "new", "camopd --student ./domain --general ./general --domain-prompts rows.jsonl", ROWS
    ),
    command("plan", "rows.yaml", ROWS),
    command("prepare", "prepare.yaml output_dir=./out", ROWS, baseline="deduplicate"),
    command(
        "data questions, dry run",
        "./general --documents documents.jsonl column=body --output out --dry-run",
        ROWS,
    ),
    command("convert megatron", "./base checkpoint", WEIGHTS, baseline="copy"),
    command("convert hf", "checkpoint out", WEIGHTS, baseline="copy", needs="convert megatron"),
    command("convert adapter", "./adapter out", WEIGHTS, baseline="add_adapter"),
    command("convert merge", "./tuned ./other out", WEIGHTS, baseline="average"),
    command("convert merge, TIES", "./tuned ./other out --model ./base", WEIGHTS, baseline="ties"),
    command("convert fapm", "./tuned out --model ./base", WEIGHTS, baseline="prune"),
    command(
        "eval run", "eval.yaml systems.a.base_url={url}", "200 questions", baseline="request {url}"
    ),
    command(
        "eval compare",
        "a=runs/eval/results/a b=runs/eval/results/a --output out",
        "200 questions",
        needs="eval run",
    ),
    command("train", "tiny.yaml", TINY),
    command("status", "long", STEPS, baseline="read_metrics", needs=LONG),
    command("report", "long", STEPS, baseline="plot_metrics", needs=LONG),
    command("cancel", "long", STEPS, needs=LONG),
    command("share", "long {group}", STEPS, needs=LONG),
    command(
        "samples", "runs/tiny --count 1000", "4 responses", baseline="read_rollouts", needs="train"
    ),
    command("campaign submit", "campaign.yaml --local", "1 trivial stage"),
    command(
        "campaign resume", "runs/campaign --local", "1 finished stage", needs="campaign submit"
    ),
    command(
        "recover, dry run", f"{PAIR} --domain rows.jsonl --minutes 60 --output out --dry-run", ROWS
    ),
    command(
        "specialize, dry run",
        "./general --data rows.jsonl --minutes 60 --output out --dry-run",
        ROWS,
    ),
    command(
        "data answer",
        "./general prompts.jsonl --output out/a.jsonl --max-tokens 32",
        "30 prompts",
        baseline="generate",
    ),
    command("data generate", "./writer --count {count} --output out max_tokens=48", "30 prompts"),
    command(
        "fit",
        "./domain out --base ./general --domain few.jsonl --tokens {tokens} --answer-tokens 16",
        "2,000 tokens",
    ),
    command("refine", "refine.yaml models.mock.base_url={url} runs_dir=./out", "30 rows"),
    command("gradients", "runs/tiny --samples 1000", "4 responses per branch", needs="train"),
    command("profile", "tiny.yaml name=profiled --steps 1", TINY),
    command("study run", "study.yaml --local", "1 tiny run"),
    command("study report", "runs/study", "1 tiny run", needs="study run"),
    replace(
        command(
            "diagnose",
            f"{PAIR} --abilities tool_calls --items {{items}} --output out",
            "5 questions",
        ),
        exit_codes=(0, 2),  # A random base model has no ability to compare with.
    ),
    function("load()", f"m.load(m.RunConfig, '{MEDICAL}')", PAPER, USUAL),
    function("submit(), dry run", f"m.submit('{MEDICAL}', dry_run=True)", PAPER, USUAL),
    function("check_run()", "m.check_run('sft.yaml', prompts=True)", ROWS, baseline="tokenize"),
    function("hf_to_megatron()", "m.hf_to_megatron('./base', 'out')", WEIGHTS, baseline="copy"),
    function(
        "megatron_to_hf()",
        "m.megatron_to_hf('checkpoint', 'out')",
        WEIGHTS,
        baseline="copy",
        needs="convert megatron",
    ),
    function("Run.status()", "m.Run('long').status()", STEPS, needs=LONG),
    function("Run.wait()", "m.Run('long').wait()", STEPS, needs=LONG),
    function("Run.cancel()", "m.Run('long').cancel()", STEPS, needs=LONG),
    function("Run.metrics()", "m.Run('long').metrics()", STEPS, BOTH, "read_metrics", LONG),
    function(
        "Run.samples()",
        "m.Run('runs/tiny').samples()",
        "4 responses",
        BOTH,
        "read_rollouts",
        "train",
    ),
    function(
        "recover(), dry run",
        f"m.recover({PYTHON_PAIR}, domain='rows.jsonl', minutes=60, output='out', dry_run=True)",
        ROWS,
    ),
    function(
        "specialize(), dry run",
        "m.specialize('./general', data='rows.jsonl', minutes=60, output='out', dry_run=True)",
        ROWS,
    ),
    function(
        "fit()",
        "m.fit('./domain', 'out', base='./general', domain='few.jsonl', tokens={tokens}, answer_tokens=16)",
        "2,000 tokens",
    ),
    function("run_here()", "exit(m.run_here('tiny.yaml', ['runs_dir=./out']))", TINY),
    function(
        "diagnose()",
        f"m.diagnose({PYTHON_PAIR}, abilities=['tool_calls'], items={{items}}, output='out')",
        "5 questions",
    ),
)

KEPT_OUTPUTS = {
    "convert megatron": "checkpoint",
    "eval run": "runs/eval",
    "train": "runs/tiny",
    LONG: "long",
    "campaign submit": "runs/campaign",
    "study run": "runs/study",
}
"""The directories that cases write for other cases."""
