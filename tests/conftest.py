"""Setup for all tests: a quiet environment, a private cache, and skips for missing software."""

import gc
import importlib.util
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

import tests.site.sitecustomize  # noqa: F401 - speeds up this process too
from megadistill.commands.cli.hub import SMALL_ENCODER, SMALL_MODEL
from megadistill.models.resolve import resolve_model
from tests.e2e.local_slurm import stop_shared_cluster
from tests.emulator.environment import missing as missing_emulator

pytest_plugins = ["tests.tiers", "tests.helpers.file_times", "tests.forking.plugin"]

SLURM_DAEMONS = ("munged", "slurmctld", "slurmd")
SITE = str(Path(__file__).with_name("site"))
LONGEST_FILE = Path(__file__).parent / "models" / "megatron" / "test_layouts.py"
"""It starts first, since it would otherwise keep one worker busy after the others have finished."""
assert LONGEST_FILE.exists()


# Before any other module of the tests, a folder's conftest.py included, imports torch, transformers or wandb.
os.environ |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline"}
if not Path("/dev/nvidiactl").exists():
    # Read when Triton is first imported, which any library may do.
    os.environ["TRITON_INTERPRET"] = "1"
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [SITE, os.environ.get("PYTHONPATH")]))


def pytest_collection_finish() -> None:
    gc.freeze()


def pytest_sessionfinish() -> None:
    stop_shared_cluster()
    gc.unfreeze()  # Triton would report its frozen objects as leaks.


def pytest_configure() -> None:
    """Signals, and the examples of hypothesis."""
    # Under nohup or in a shell's background, tests of what these do would start processes that ignore them.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The same examples every time, however slow the machine is at the moment.
    settings.register_profile(
        "steady",
        deadline=None,
        derandomize=True,
        database=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("steady")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip what this machine cannot run; only the markers in use are looked into.

    Files with slow tests come first: begun last, one would keep a single core busy in the end. Between them come
    those that mostly wait for Slurm: side by side they would leave the cores idle.
    """
    slow, slurm = (
        dict.fromkeys(item.path for item in items if item.get_closest_marker(name))
        for name in ("slow", "slurm")
    )
    place = {file: float(n) for n, file in enumerate(slow)}
    place[LONGEST_FILE] = -1.0
    waiting = [file for file in slurm if file not in slow]
    place |= {file: 2 * n + 0.5 for n, file in enumerate(waiting)}
    items.sort(key=lambda item: place.get(item.path, float("inf")))
    marked: dict[str, list[pytest.Item]] = {}
    for item in items:
        for marker in item.iter_markers():
            marked.setdefault(marker.name, []).append(item)
    for name, missing in (
        ("gpu", missing_gpu),
        ("emulated", missing_emulator),
        ("megatron", missing_megatron),
        ("vllm", missing_vllm),
        ("slurm", missing_slurm),
    ):
        if name in marked and (reason := missing()):
            for item in marked[name]:
                item.add_marker(pytest.mark.skip(reason=reason))


@pytest.hookimpl(trylast=True)
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Show a failure at once: a suite that is stopped before its end prints no summary."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        sys.stderr.write(f"\n{report.nodeid} ({report.when}):\n{report.longreprtext}\n")


def missing_gpu() -> str | None:
    """Why `gpu` tests cannot run; importing torch is worth it only when there are any."""
    import torch

    return None if torch.cuda.is_available() else "torch sees no CUDA GPU"


def missing_megatron() -> str | None:
    return None if importlib.util.find_spec("megatron") else "megatron-core is not installed"


def missing_vllm() -> str | None:
    return None if importlib.util.find_spec("vllm") else "vllm is not installed"


def missing_slurm() -> str | None:
    # Daemons lie in sbin, which is not on every user's path.
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/usr/local/sbin"])
    absent = [name for name in SLURM_DAEMONS if shutil.which(name, path=path) is None]
    return f"not installed: {', '.join(absent)}" if absent else None


@pytest.fixture
def small_models() -> list[Path]:
    """The instruct model and the sentence encoder of the embedded runs; skips where they are not."""
    try:
        return [resolve_model(name, download=False) for name in (SMALL_MODEL, SMALL_ENCODER)]
    except ValueError as error:
        pytest.skip(f"{error}; or `megadistill download`")


@pytest.fixture(autouse=True)
def _one_thread():
    """Undo a test's change of torch's thread count, which would slow and perturb later tests."""
    yield
    if (torch := sys.modules.get("torch")) and torch.get_num_threads() != 1:
        torch.set_num_threads(1)


@pytest.fixture(scope="session", autouse=True)
def _private_cache(tmp_path_factory: pytest.TempPathFactory) -> None:
    """`cache_dir()` is empty and temporary in tests and in the processes they start."""
    os.environ["MEGADISTILL_CACHE"] = str(tmp_path_factory.mktemp("cache"))
