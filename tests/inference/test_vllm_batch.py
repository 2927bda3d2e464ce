"""The bulk engine, in a process of its own, against transformers."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.helpers.broken_packages import break_media_packages
from tests.inference.rollout.tiny_models import EOS, llama, save

pytestmark = [pytest.mark.vllm, pytest.mark.slow, pytest.mark.timeout(1200)]

PROMPTS = [list(range(5, 9 + number)) for number in range(12)]
SCRIPT = """
import json, sys
from pathlib import Path
import torch  # before the engine's variables are set, as a tokenizer does
torch.set_num_threads(2)
from megadistill.config.inference import EngineConfig
from megadistill.inference.engine import start_batch_engine
from megadistill.inference.requests import BatchRequest, SamplingParams
from megadistill.inference.backend.vllm_arguments import EngineSettings
prompts = json.loads(sys.argv[2])
settings = EngineSettings(
    model=Path(sys.argv[1]),
    precision="fp32",
    max_model_len=96,
    gpu=False,
    limits=EngineConfig(max_num_seqs=2),
)
engine = start_batch_engine(settings)
requests = (BatchRequest(key=n, token_ids=ids, seed=n) for n, ids in enumerate(prompts))
sampling = SamplingParams(max_tokens=12)
answers = {r.key: [list(r.token_ids), r.finish_reason] for r in engine.generate(requests, sampling)}
nll = engine.mean_nll([(ids, 3) for ids in prompts])
found = {"answers": answers, "nll": nll, "next": engine.next_tokens(prompts[0])}
request = BatchRequest(key=0, token_ids=prompts[0], seed=0, logprobs=True)
(hot,) = engine.generate([request], SamplingParams(temperature=2.0, max_tokens=4))
request = BatchRequest(key=0, token_ids=prompts[0], seed=0, stop_ids=answers[0][0][:1])
(stopped,) = engine.generate([request], sampling)
found |= {"hot": [hot.token_ids, hot.logprobs], "stopped": stopped.token_ids}
# The turns of one episode must not wait for the long turn of another.
from megadistill.evaluate.episodes.local import Scheduler
longest = max(answers, key=lambda number: len(answers[number][0]))
found["turns"] = []
def game(limits):
    for limit in limits:
        own = SamplingParams(max_tokens=limit)
        turn = yield BatchRequest(key=limit, token_ids=prompts[longest], seed=0, sampling=own)
        found["turns"].append(len(turn.token_ids))
Scheduler(iter([game([12]), game([1, 2])])).run(engine, sampling, max_open=2)
# Unlike torch's own allocations, the pages that `cpu_cache` maps cannot be resized.
(found["lazy cache"],) = engine._engine.collective_rpc(
    lambda worker: not worker.model_runner.kv_caches[0].untyped_storage().resizable()
)
engine.close()
print(json.dumps(found | {"threads": torch.get_num_threads()}))
"""


def test_answers_and_likelihoods_match_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_media_packages(tmp_path, monkeypatch)  # as after a plain pip install
    model = llama(0)
    directory = save(model, tmp_path / "model")
    command = [sys.executable, "-c", SCRIPT, str(directory), json.dumps(PROMPTS)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    found = json.loads(ended.stdout.splitlines()[-1])
    assert found["threads"] == 1
    assert found["lazy cache"]
    assert found["turns"] == [1, 2, 12]
    assert sorted(map(int, found["answers"])) == list(range(len(PROMPTS)))
    for number, prompt in enumerate(PROMPTS):
        ids, reason = found["answers"][str(number)]
        with torch.no_grad():
            logits = model(torch.tensor([[*prompt, *ids]])).logits[0].log_softmax(-1)
        assert logits[len(prompt) - 1 : -1].argmax(-1).tolist() == ids
        assert reason == ("stop" if ids[-1] == EOS else "length")
        scored = logits[len(prompt) - 4 : len(prompt) - 1]
        expected = -scored.gather(1, torch.tensor(prompt[-3:])[:, None]).mean()
        assert found["nll"][number] == pytest.approx(float(expected), abs=1e-4)
    assert found["stopped"] == found["answers"]["0"][0][:1]
    ids, logprobs = found["hot"]
    with torch.no_grad():
        logits = model(torch.tensor([[*PROMPTS[0], *ids]])).logits[0, len(PROMPTS[0]) - 1 :]
    logits = logits.log_softmax(-1)
    assert logprobs == pytest.approx(logits[range(len(ids)), ids].tolist(), abs=1e-4)
    top = logits[0].topk(min(128, logits.shape[1]))
    likeliest = dict(zip(map(str, top.indices.tolist()), top.values.tolist(), strict=True))
    assert found["next"] == pytest.approx(likeliest, abs=1e-4)
