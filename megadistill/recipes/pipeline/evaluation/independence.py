"""Finds out whether the test's questions are independent of the training rows.

Facts cannot be held out, so without a test file they are asked again in other words. A model that
has memorized its questions passes that test, whether or not it can answer any others.
"""

from collections.abc import Iterator
from dataclasses import replace

from megadistill.data.records import TURN, Record
from megadistill.data.split import record_key
from megadistill.recipes.pipeline.inputs.domain_documents import documents_domain
from megadistill.recipes.pipeline.mixture.specialist import first_records
from megadistill.recipes.pipeline.mixture.summary import MixtureSummary
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.workspace.directory import BENCHMARKS, Workspace

OWN_BENCHMARK = "own: {kind: token_f1, path: FILE, ignore_prompt: true}"


def with_independence(findings: Findings, rows: MixtureSummary, workspace: Workspace) -> Findings:
    """Add what the scored questions are, and why their score does not measure knowledge."""
    count = len(findings.tested["base"].measurement.domain)
    documents = documents_domain(workspace.config)
    num_trained = _num_trained(rows, count)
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


def _num_trained(rows: MixtureSummary, count: int) -> int:
    """Count the first test rows that repeat a training row. A reworded row keeps its split key."""
    split = rows.split
    if split.knowledge is None:
        return 0
    if not split.is_validated_on_test:
        return count
    trained = {key for row in first_records([split.train], None) for key in _keys(row)}
    return sum(not trained.isdisjoint(_keys(row)) for row in first_records([rows.test], count))


def _keys(row: Record) -> Iterator[str]:
    """Yield the split key of a row's group, and that of its own text."""
    for one in (row, replace(row, split_key=None)):
        yield record_key(one).partition(TURN)[0]
