"""Finds out whether the test's questions are independent of the training rows.

Facts cannot be held out, so without a test file they are asked again in other words. A model that
has memorized its questions passes that test, whether or not it can answer any others.
"""

from collections.abc import Sequence
from dataclasses import replace

from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.domain_documents import documents_domain
from megadistill.recipes.pipeline.mixture.summary import MixtureSummary
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.scores.measurement import Answer
from megadistill.recipes.pipeline.workspace.directory import BENCHMARKS, Workspace

OWN_BENCHMARK = "own: {kind: token_f1, path: FILE, ignore_prompt: true}"


def with_independence(findings: Findings, rows: MixtureSummary, workspace: Workspace) -> Findings:
    """Add what the scored questions are, and why their score does not measure knowledge."""
    answers = findings.tested["base"].measurement.domain
    count = len(answers)
    documents = documents_domain(workspace.config)
    num_trained = _num_trained(rows.split, answers)
    reason = f"{num_trained:,} of its {count:,} questions were trained on, in some wording"
    if 2 * num_trained > count:
        findings = replace(findings, fact_questions=rows.split.fact_questions)
    elif num_trained:
        warning = f"The test's score is too high, because {reason}. Remove them from the test file."
        return replace(findings, knowledge_warning=warning)
    elif documents and documents.test is None:
        reason = "its questions were written by the same model as the training rows"
    else:
        return findings
    option = "--domain-test" if findings.command == "recover" else "--test"
    warning = (
        f"The test does not measure knowledge of the {'documents' if documents else 'subject'}, "
        f"because {reason}. Independent questions can score far lower. Write some, with answers, "
        f"without looking at the training rows, and pass them as {option} FILE with a new --output."
    )
    if workspace.config_file(BENCHMARKS).exists():
        warning += (
            f" To score them without training again, add `{OWN_BENCHMARK}` to the `benchmarks` in "
            f"the output's configs/{BENCHMARKS}.yaml, and rerun the command."
        )
    return replace(findings, knowledge_warning=warning)


def _num_trained(split: Domain, answers: Sequence[Answer]) -> int:
    """Count the answers to questions that repeat a training row."""
    if split.knowledge is None:
        return 0
    if not split.is_validated_on_test:
        return len(answers)
    return len({one.id for one in answers}.intersection(split.knowledge.repeated_ids))
