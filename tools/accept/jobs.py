"""The jobs of `python -m tools.accept`. Each runs like a stage of `megadistill verify`."""

from megadistill.commands.verify.scheduling import start_order
from megadistill.commands.verify.stages import RUN_CORES, STAGES, Stage

LIMIT_S = 1800
QUICKSTART = ("smollm:quickstart", "SmolLM2: SFT, CaMOPD with a kill and resume, and conversion")
FEATURES = {
    "qwen3_5": ("features:qwen3_5", "Qwen3.5, with Gated DeltaNet"),
    "turns": ("features:turns", "The engine sleeps and teachers are offloaded in every step"),
    "moe": ("features:moe", "A mixture of experts"),
    "precision": ("smollm:precision", "SmolLM2 in bf16, FP8 and vLLM against fp32 transformers"),
    "images": ("features:images", "Qwen3.5 on prompts with images"),
    "lora-adapter": ("features:lora_adapter", "LoRA, of which the engine gets the adapter"),
    "fp8-blockwise": ("features:fp8_blockwise", "Training in FP8 with blockwise scaling"),
    "fp8-current": ("features:fp8_current", "Training in FP8 with current scaling"),
    "raft": ("features:raft", "RAFT"),
    "lora-merged": ("features:lora_merged", "LoRA, of which the engine gets the merged weights"),
    "moving-teacher": ("features:moving_teacher", "A teacher that is the student's moving average"),
    "sync-stream": ("features:sync_stream", "Weight sync through CUDA IPC"),
    "sync-files": ("features:sync_files", "Weight sync through files"),
    "eval": ("evaluation:findings", "`eval run`, alone because vLLM measures the free memory"),
}
"""The function and the description of each further job, riskiest first."""


def _job(name: str, function: str) -> Stage:
    return Stage(
        name=name,
        function=f"{__spec__.parent}.{function}",
        limits_s={"cuda": LIMIT_S},
        cores=RUN_CORES,
        is_alone=name == "eval",
        keeps_home=True,
    )


_VERIFY = start_order([stage for stage in STAGES.values() if stage.name != "slurm"], "cuda")
_FURTHER = [_job(name, function) for name, (function, _) in FEATURES.items()]
JOBS = {job.name: job for job in (_job("quickstart", QUICKSTART[0]), *_VERIFY, *_FURTHER)}
"""All jobs by name, in the order in which they start."""
DESCRIPTIONS = (
    {"quickstart": QUICKSTART[1]}
    | {stage.name: "A stage of `megadistill verify`" for stage in _VERIFY}
    | {name: description for name, (_, description) in FEATURES.items()}
)
