"""The engine in which a shard of the comparison asks a model its questions."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from megadistill.config.inference import ServedConfig
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.engine import start_batch_engine
from megadistill.rollout.backend.vllm_arguments import EngineSettings


@contextmanager
def respondent(model: ServedConfig, *, gpu: bool) -> Iterator[Respondent]:
    """Load a model into an engine that caches prefixes."""
    settings = EngineSettings.of(model, gpu=gpu).with_prefix_cache()
    with closing(start_batch_engine(settings)) as engine:
        tokenizer = load_tokenizer(model.path)
        yield Respondent(engine=engine, tokenizer=tokenizer, context=model.max_model_len)
