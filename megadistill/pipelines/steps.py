"""The steps of `recover` and `specialize`.

Stored plans refer to their keys. A stored phase keeps its working time only under the same title.
"""

from megadistill.pipelines.budget import Step

TEST = Step("test", "Testing")
REFIT = Step("refit", "Fitting again")
SECOND_FIT = Step("fit 2", "Fitting again, with the prompts that the fit got wrong")

# Mixed use, in both commands.
TRY_HINTS = Step("try hints", "Trying hints for the teacher")
ANSWER_MIXED = Step("hinted answers", "Sampling the hinted teacher's answers")
TRAIN_MIXED = Step("train mixed", "Teaching mixed use", can_shrink=True)
VALIDATE_MIXED = Step("validate mixed", "Validating the result")
MIXED_STEPS = (TRY_HINTS, ANSWER_MIXED, TRAIN_MIXED, VALIDATE_MIXED)

# Every method of `recover`.
BLEND = Step("blend", "Blending with the specialist")
VALIDATE_BLENDS = Step("validate blends", "Validating the blends")

# `recover` with a fit.
PREPARE = Step("prepare", "Sampling answers")
FIRST_FIT = Step("fit 1", "Fitting the two models")
SHORT_RUN = Step("train conversations", "Distilling on fixed answers", can_shrink=True)
VALIDATE_FIRST_FIT = Step("measure", "Validating the fit")
SAMPLE_FIXED = Step("fixed answers", "Sampling the answers to distill on")
VALIDATE_FIRST_RUN = Step("validate conversations", "Validating it")
VALIDATE_SECOND_FIT = Step("validate fit 2", "Validating it")
VALIDATE_REFIT = Step("validate refit", "Validating it")
SHORT_RUN_AGAIN = Step("train refit", "Distilling the better fit on fixed answers")
VALIDATE_SHORT_RUN = Step("validate trained refit", "Validating it")
DISTILL = Step("train", "Distilling from the fit", can_shrink=True)
VALIDATE_DISTILLED = Step("validate training", "Validating it")
FITTING_STEPS = (
    PREPARE,
    FIRST_FIT,
    SHORT_RUN,
    VALIDATE_FIRST_FIT,
    SAMPLE_FIXED,
    VALIDATE_FIRST_RUN,
    SECOND_FIT,
    VALIDATE_SECOND_FIT,
    REFIT,
    VALIDATE_REFIT,
    SHORT_RUN_AGAIN,
    VALIDATE_SHORT_RUN,
    DISTILL,
    VALIDATE_DISTILLED,
    *MIXED_STEPS,
    BLEND,
    VALIDATE_BLENDS,
    TEST,
)

# `recover` by training alone.
AVERAGE = Step("prepare", "Averaging weights and sampling the base model's answers")
MEASURE_LOSS = Step("measure", "Measuring what was lost")
SAMPLE_PROMPTS = Step("prompts", "Sampling general prompts from the base model")
TRIALS = Step("trials", "Trying learning rates")
VALIDATE_TRIALS = Step("validate trials", "Validating the trials")


def steps_of_round(number: int, rounds: int) -> tuple[Step, Step]:
    """Return the steps that train and validate one of several rounds."""
    name = f"round {number} of {rounds}"
    return (
        Step(f"train {number}", f"Training, {name}", can_shrink=True),
        Step(f"validate {number}", f"Validating {name}"),
    )


def training_steps(rounds: int) -> list[Step]:
    """List the steps of a recovery by training alone."""
    before = (AVERAGE, MEASURE_LOSS, SAMPLE_PROMPTS, TRIALS, VALIDATE_TRIALS)
    training = (step for number in range(rounds) for step in steps_of_round(number + 1, rounds))
    return [*before, *training, BLEND, VALIDATE_BLENDS, TEST]


# `specialize`.
MEASURE_BASE = Step("base", "Measuring the base model")
TRAIN_RUN = {
    method: Step(f"train {method}", f"Training with {method.upper()}", can_shrink=True)
    for method in ("sft", "raft")
}
VALIDATE_BOTH_RUNS = Step("validate", "Validating the checkpoints")
VALIDATE_RUN = {
    method: Step(f"validate {method}", VALIDATE_BOTH_RUNS.title) for method in TRAIN_RUN
}
CALIBRATE = Step("calibrate", "Sampling answers")
FIT_SFT = Step("fit 1", "Fitting the SFT model and the base model")
VALIDATE_SFT_FITS = Step("validate fit", "Validating the fit")
VALIDATE_SFT_REFIT = Step("validate refit", "Validating the fit")
REFINE = Step("refine", "Refining the answers")
SPECIALIZATION_STEPS = (
    MEASURE_BASE,
    *TRAIN_RUN.values(),
    *VALIDATE_RUN.values(),
    VALIDATE_BOTH_RUNS,
    CALIBRATE,
    FIT_SFT,
    SECOND_FIT,
    VALIDATE_SFT_FITS,
    REFIT,
    VALIDATE_SFT_REFIT,
    REFINE,
    *MIXED_STEPS,
    TEST,
)
