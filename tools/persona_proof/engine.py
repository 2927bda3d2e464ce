"""The engine in which the proofs ask a model their questions."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.engine import start_batch_engine
from megadistill.rollout.backend.vllm_arguments import EngineSettings


@contextmanager
def respondent(path: str, context: int) -> Iterator[Respondent]:
    """Load a model into an engine with one thread and this context length."""
    resources = EngineConfig(max_num_seqs=64, threads=1)
    served = ServedConfig(path=path, precision="fp32", max_model_len=context, engine=resources)
    settings = EngineSettings.of(served, gpu=False).with_prefix_cache()
    with closing(start_batch_engine(settings)) as engine:
        yield Respondent(engine=engine, tokenizer=load_tokenizer(path), context=context)
