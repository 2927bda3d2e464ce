"""The fit stage: the least-squares solve against float64, and a whole fit of two tiny models.

Shape legend: N tokens, I input features, O output features, B rows, T positions, V vocabulary.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from megadistill.commands.verify.findings import StageContext, at_least, at_most, needs_gpu
from megadistill.commands.verify.hugging_face import read_model
from megadistill.commands.verify.small_run import make_model, make_models
from megadistill.launch.findings import Finding
from megadistill.models.convert.merging import merge_linear
from megadistill.models.convert.model_card import Origin
from megadistill.recipes.fit.least_squares import RIDGE, Sums
from megadistill.recipes.fit.ranks import Ranks, on_all_ranks, outside_launcher
from megadistill.recipes.fit.rows import Teacher, TokenRow
from megadistill.recipes.fit.solver import solve_model

MAX_SOLVE_ERROR = 1e-3
"""The error of a solved weight, relative to its norm. It leaves room for sums in TF32."""
MAX_KL_RATIO = 0.5
"""The fit's KL from a teacher, relative to the weight average's. Solving nothing gives about 1."""
MIN_GAIN = 0.9
"""The fraction of the CPU's reduction in KL that GPUs must achieve in bf16."""
TOKEN_IDS = {"domain": (10, 16), "general": (20, 26)}
"""The range of token IDs in each teacher's rows. They differ, so one model can imitate both."""
NUM_ROWS = 24
LENGTH = 16
ADVICE = "`fit` and `recover` would write a poor model; fit with `--gpus 0`, and report a bug"


def findings(context: StageContext) -> Iterator[Finding]:
    """Check one solve, then fit on the CPU and on up to two GPUs."""
    error = solve_error(torch.device(context.device))
    yield at_most("least squares against float64", error, MAX_SOLVE_ERROR, ADVICE)
    folder = context.folder
    make_models(folder, partial(make_model, "qwen3", num_hidden_layers=2))
    teachers = [make_teacher(folder / name) for name in TOKEN_IDS]
    average = merge_linear([teacher.path for teacher in teachers], folder / "average")
    fit(teachers, folder / "cpu", gpus=0)
    if context.gpu:
        fit(teachers, folder / "cuda", gpus=min(2, torch.cuda.device_count()))
    for name in TOKEN_IDS:
        before = divergence(folder / name, average)
        after = divergence(folder / name, folder / context.device)
        yield at_most(f"{name}: KL relative to the average's", after / before, MAX_KL_RATIO, ADVICE)
        if context.gpu:
            gain = (before - after) / (before - divergence(folder / name, folder / "cpu"))
            yield at_least(f"{name}: gain relative to the CPU's", gain, MIN_GAIN, ADVICE)
    if not context.gpu:
        yield needs_gpu("the fit in bf16, and its sums over NCCL")


def solve_error(device: torch.device) -> float:
    """Solve a ridge regression on `device`, and compare it with `lstsq` on the stacked rows."""
    generator = torch.Generator().manual_seed(0)
    inputs_NI = torch.randn(512, 96, generator=generator)
    targets_NO = torch.randn(512, 32, generator=generator)
    sums = Sums(torch.zeros(32, 96, device=device))
    sums.add_errors(inputs_NI.to(device), targets_NO.to(device), torch.ones(512, device=device))
    actual_OI = sums.solve(Ranks(device=device), torch.float32).weight_OI.cpu()
    penalty_II = torch.diag(RIDGE**0.5 * inputs_NI.norm(dim=0))
    expected_IO = torch.linalg.lstsq(
        torch.cat([inputs_NI, penalty_II]).double(),
        torch.cat([targets_NO, torch.zeros(96, 32)]).double(),
    ).solution
    return float((actual_OI.T - expected_IO).norm() / expected_IO.norm())


def random_ids(teacher: Path, seed: int) -> Tensor:
    """Draw `[B, T]` token IDs from a teacher's range."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(*TOKEN_IDS[teacher.name], (NUM_ROWS, LENGTH), generator=generator)


def make_teacher(directory: Path) -> Teacher:
    """Give a saved model its calibration rows."""
    rows = tuple(TokenRow(tuple(ids), LENGTH // 2) for ids in random_ids(directory, 0).tolist())
    return Teacher(path=str(directory), rows=rows, weight=1.0)


def fit(teachers: Sequence[Teacher], target: Path, gpus: int) -> None:
    """Write the fitted model, with one process per GPU."""
    origin = Origin(name=target.name, method="A test of the fit.", bases={}, relation="merge")
    work = target.with_name(f"{target.name}-work")
    with outside_launcher():
        on_all_ranks(partial(solve_model, teachers, target, origin, work=work), gpus)


@torch.no_grad()
def divergence(teacher: Path, student: Path) -> float:
    """Compute the mean KL(teacher, student) in nats with transformers, on held-out rows."""
    ids_BT = random_ids(teacher, 1)
    teacher_BTV, student_BTV = (
        read_model(model)(input_ids=ids_BT).logits.log_softmax(-1) for model in (teacher, student)
    )
    return float((teacher_BTV.exp() * (teacher_BTV - student_BTV)).sum(-1).mean())
