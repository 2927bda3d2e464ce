"""The two studies, each of which is built around one finished recovery."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from megadistill.config import parse
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.engine import start_batch_engine
from megadistill.pipelines.context import Context
from megadistill.pipelines.preparation.inputs_record import read_record
from megadistill.pipelines.recover.pipeline import read_inputs
from megadistill.pipelines.workspace import Workspace
from megadistill.rollout.backend.vllm_arguments import EngineSettings

STUDIES = ("tofu", "thinking")
ROOT = Path("runs/mixed_proof").absolute()
CONTEXT = 1024


def config_of(study: str) -> RecoverConfig:
    """Return the settings of the study's recovery."""
    if (record := read_record(ROOT / study)) is None:
        raise SystemExit(f"{ROOT / study} holds no recovery. See results/mixed/README.md.")
    return parse(RecoverConfig, record.settings)


def context_of(config: RecoverConfig) -> Context:
    """Read the rows and sizes of a recovery. Its first phases are done, so none has to run."""
    phases = read_inputs(config, Workspace(config))
    while True:
        try:
            next(phases)
        except StopIteration as end:
            context: Context = end.value
            return context


@contextmanager
def respondent(path: str) -> Iterator[Respondent]:
    """Load a model into an engine with one thread."""
    resources = EngineConfig(max_num_seqs=64, threads=1)
    served = ServedConfig(path=path, precision="fp32", max_model_len=CONTEXT, engine=resources)
    settings = EngineSettings.of(served, gpu=False).with_prefix_cache()
    with closing(start_batch_engine(settings)) as engine:
        yield Respondent(engine=engine, tokenizer=load_tokenizer(path), context=CONTEXT)
