"""The shards that have a model answer an exam: at each rate, and then once on the test."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from megadistill.common.locate import locate
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.common.utils.json_files import read_json_lines
from megadistill.config.inference import ServedConfig
from megadistill.evaluate.respondent import Respondent, open_respondent
from megadistill.launch.workflow.shards import Runtime, ShardArguments, Upstream
from tools.compare_methods.config import DomainConfig, ScoringConfig
from tools.compare_methods.exam import Exam, Section
from tools.compare_methods.results import RESULT, Result, packed
from tools.compare_methods.training import WORK

BLOCK = 192
"""The answers that are saved together."""


class ScoreArguments(ShardArguments):
    """An exam, and the models that could take it."""

    served: ServedConfig
    """The engine, and the model if there are no candidates."""
    domain: DomainConfig
    scoring: ScoringConfig
    candidates: Upstream | None = None
    trained: Upstream | None = None
    """The shards that made the candidates. After the test, only the best keeps its weights."""
    has_ifeval: bool = False
    uses_specialist: Runtime[bool] = True
    """Whether the result depends on the specialist, whose hash is then saved with it."""
    digest: str
    target: Runtime[Path]
    gpu: Runtime[bool]


def validate(directory: Path, arguments: ScoreArguments) -> None:
    """Add the validation scores to the one candidate's result (shard function)."""
    (candidate,) = _candidates(arguments)
    exam = Exam(arguments.domain, arguments.scoring, "validation")
    _scored(directory, arguments, candidate, exam).write(directory / RESULT)


def final_test(directory: Path, arguments: ScoreArguments) -> None:
    """Test the best candidate, and save its result (shard function)."""
    exam = Exam(arguments.domain, arguments.scoring, "test", arguments.has_ifeval)
    result = _scored(directory, arguments, best_of(_candidates(arguments)), exam)
    specialist = weights_hash(arguments.domain.specialist) if arguments.uses_specialist else ""
    saved = replace(result, model="", digest=arguments.digest, specialist=specialist)
    saved.write(arguments.target)
    for output in arguments.trained.outputs if arguments.trained else ():
        for file in (output / WORK).rglob("*.safetensors"):
            if not file.is_relative_to(result.model):
                file.unlink()


def weights_hash(model: str) -> str:
    """Hash only a model's weights, since its card may differ although the weights do not."""
    files = sorted(locate("model", model).glob("*.safetensors"))
    return content_hash([fingerprint(file) for file in files])


def best_of(candidates: list[Result]) -> Result:
    """Choose among the validated rates, and record all of their scores."""
    if len(candidates) == 1:
        return candidates[0]
    tuning = {one.rate: one.means for one in candidates if one.rate is not None}
    return replace(max(candidates, key=lambda one: one.merit), tuning=tuning)


def answer(model: Respondent, sections: Mapping[str, Section], directory: Path) -> dict[str, str]:
    """Score greedy answers, and keep them in a file per section, from which a retry continues."""
    scores = {}
    for name, section in sections.items():
        file = directory / f"{name}.jsonl"
        rows = list(read_json_lines(file)) if file.exists() else []
        while block := section.questions[len(rows) : len(rows) + BLOCK]:
            for (item, _), reply in zip(block, model.replies(block, 0), strict=True):
                score = section.score(item, reply)
                rows.append({"score": score, "request": item.text, "answer": reply.text})
            write_atomic(file, "".join(f"{json.dumps(row)}\n" for row in rows))
        scores[name] = [row["score"] for row in rows]
    return packed(scores)


def _candidates(arguments: ScoreArguments) -> list[Result]:
    if arguments.candidates is None:
        return [Result(model=arguments.served.path)]
    return [Result.read(output / RESULT) for output in arguments.candidates.outputs]


def _scored(directory: Path, arguments: ScoreArguments, result: Result, exam: Exam) -> Result:
    sections = exam.sections()
    served = arguments.served.model_copy(update={"path": result.model})
    with open_respondent(served, gpu=arguments.gpu) as model:
        return replace(result, scores=answer(model, sections, directory))
