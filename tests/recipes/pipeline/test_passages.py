"""In `specialize`, RAFT's teacher sees each row's passage, and the student does not."""

import pytest

from megadistill.data.tokens.teacher_prompt import in_context
from tests.recipes.pipeline.simulation import LABEL_ROWS, Simulation
from tests.recipes.pipeline.written_runs import request_of, trainer_pools


@pytest.mark.integration
def test_the_teacher_sees_the_passages_even_if_few_rows_have_one(tmp_path):
    passages = {row["prompt"]: f"the tide table {n}" for n, row in enumerate(LABEL_ROWS[50:60])}
    rows = [row | {"privileged_context": passages.get(row["prompt"])} for row in LABEL_ROWS]
    simulation = Simulation.of(tmp_path, rows)
    simulation.specialize_until("evaluate", "--method=raft")
    run = simulation.runs["raft"]
    for prompt in trainer_pools(run)["domain"].train:
        (turn,) = in_context(prompt, run.algorithm.teacher_context).messages
        passage = passages.get(request_of(prompt), "")
        assert turn["content"].startswith(f"{passage}\n{prompt.answer}\n")
        assert "tide" not in request_of(prompt)
