"""Lets vLLM's CPU build serve an engine that megadistill has configured for a GPU.

The model runs on the CPU. The worker only accounts for the GPU memory that it would hold, and it
refuses to touch its weights while they would be offloaded, or to sample beside a waiting NCCL rank.
A sleep that discards the weights fills them with NaN.
"""

import base64
import copy
import fnmatch
import functools
import json
import os
import time
from pathlib import Path
from unittest.mock import patch

from megadistill.common.utils.processor import multiplies_bf16
from tests.emulator import devices, vllm_rules
from tests.emulator.environment import STATE
from tests.emulator.waiting import check_no_rank_waits

KV_CACHE_BYTES = 256 << 20
WEIGHTS_SHARE = 0.1
"""The part of an engine's memory that it keeps without its KV cache."""
FRACTION = "EMULATED_GPU_MEMORY_FRACTION"
SLEEP_MODE = "EMULATED_GPU_SLEEP_MODE"
"""These two pass an engine's settings to its workers, which may be other processes."""
WORKER_GPU = "EMULATED_GPU_OF_WORKER"
EVENTS = "engine-events"
"""The file in the state directory that gets a line whenever a worker sleeps or wakes."""
LIMITS = "engine-limits"
"""The folder there that gets a file for each limit that an engine reaches: `tokens` or `cache`."""


def translate_arguments(arg_utils):
    """Check the arguments as the CUDA build would, and replace those that only it can honor."""
    os.environ |= {"OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
    validate = arg_utils.EngineArgs.__post_init__
    create_config = arg_utils.EngineArgs.create_engine_config

    def post_init(arguments):
        if arguments.tensor_parallel_size > len(devices.visible()):
            raise RuntimeError(
                f"World size ({arguments.tensor_parallel_size}) is larger than the number of "
                f"available GPUs ({len(devices.visible())})."
            )
        arguments.for_gpu = copy.copy(arguments)
        os.environ[FRACTION] = str(arguments.gpu_memory_utilization)
        os.environ[SLEEP_MODE] = str(int(arguments.enable_sleep_mode))
        arguments.enable_sleep_mode = False
        arguments.enforce_eager = True
        arguments.moe_backend = "auto"
        arguments.enable_chunked_prefill = arguments.max_num_batched_tokens is not None
        arguments.max_num_batched_tokens = arguments.max_num_batched_tokens or max(
            arguments.max_model_len, arguments.max_num_seqs, 2048
        )
        arguments.kv_cache_memory_bytes = KV_CACHE_BYTES
        arguments.gpu_memory_utilization = 0.01  # the CPU build reads it as a share of the host's
        if not multiplies_bf16():
            arguments.dtype = "float32"
        validate(arguments)

    def post_init_on_gpus(arguments):
        (post_init if devices.visible() else validate)(arguments)

    def check_and_create_config(arguments, usage_context=None, **options):
        if devices.visible():
            vllm_rules.check_engine(arguments.for_gpu, usage_context and usage_context.name)
        config = create_config(arguments, usage_context, **options)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"  # the CUDA build's default
        return config

    arg_utils.EngineArgs.__post_init__ = post_init_on_gpus
    arg_utils.EngineArgs.create_engine_config = check_and_create_config


def report_gpu_size(platform):
    if devices.visible():
        platform.CpuPlatform.get_device_total_memory = lambda *_: devices.TOTAL_BYTES


def account_for_memory(cpu_worker):
    """Make each worker hold its share of one emulated GPU, except while it sleeps."""
    worker_class = cpu_worker.CPUWorker
    init_device = worker_class.init_device
    execute_model = worker_class.execute_model

    def init_device_and_reserve(worker):
        init_device(worker)
        if devices.visible():
            worker.reservation = devices.Reservation(worker.local_rank)
            _reserve(worker)
            os.environ[WORKER_GPU] = str(devices.uuid_of(worker.local_rank))

    @functools.wraps(execute_model)
    def check_and_execute(worker, scheduled):
        if devices.visible():
            vllm_rules.check_requests(scheduled)
            _record_limits(scheduled)
        return execute_model(worker, scheduled)

    worker_class.execute_model = check_and_execute
    worker_class.init_device = init_device_and_reserve
    worker_class.sleep = _sleep
    worker_class.discard = _discard
    worker_class.wake_up = _wake_up
    worker_class.execute_model = _only_undisturbed(worker_class.execute_model)
    for name in ("execute_model", "start_weight_update", "update_weights", "add_lora"):
        setattr(worker_class, name, _only_awake(getattr(worker_class, name)))


def skip_rewinding(model_runner):
    """Do not rewind a request's generator after a chunk of its prompt, which a CPU's cannot do."""
    keep_books = model_runner.GPUModelRunner._bookkeeping_sync

    def without_generators(runner, *args, **kwargs):
        with patch.object(runner.input_batch, "generators", {}):
            return keep_books(runner, *args, **kwargs)

    if devices.visible():
        model_runner.GPUModelRunner._bookkeeping_sync = without_generators


def open_gpu_buffers(mapped):
    """Let a worker, which has no emulated CUDA, open the IPC handles of the GPUs that it sees."""

    def open_handle(offer):
        gpu, size, *_, handle, _, _ = offer
        if gpu not in (str(devices.uuid_of(index)) for index in range(len(devices.visible()))):
            raise RuntimeError("CUDA error: invalid resource handle: its GPU is not visible")
        owner, descriptor, _, is_expandable = json.loads(base64.b64decode(handle))
        if is_expandable:  # As in `ipc.py`.
            raise RuntimeError("pidfd_getfd: Operation not permitted")
        return mapped._mapped(f"/proc/{owner}/fd/{descriptor}", size)

    if devices.visible():
        mapped._open = open_handle


def check_nccl_ranks(broadcast):
    """Raise if a worker joins the trainer's NCCL group on the trainer's own GPU."""
    connect = broadcast.Link._connect

    def connect_and_check(link, rank, size, host):
        group = connect(link, rank, size, host)
        if link.store.get("emulated-gpu/0").decode() == os.environ[WORKER_GPU]:
            raise RuntimeError(f"Duplicate GPU detected: rank 0 and rank {rank}")
        return group

    if devices.visible():
        broadcast.Link._connect = connect_and_check


def reduce_over_gloo(communicator):
    """Avoid the CPU build's own all-reduce, which needs a core for each worker to spin on."""
    communicator.CpuCommunicator._all_group_ranks_share_shm_group_name = lambda _: False


def wait_without_spinning(queues):
    queues.sched_yield = functools.partial(time.sleep, 0.005)


def _reserve(worker, share=1.0):
    nbytes = int(share * float(os.environ[FRACTION]) * devices.TOTAL_BYTES)
    if not worker.reservation.resize(nbytes):
        raise MemoryError(f"CUDA out of memory: vLLM needs {nbytes} bytes of the GPU.")


def _sleep(worker, level=1):
    if os.environ[SLEEP_MODE] == "1":  # otherwise its memory is not in the pool that sleep frees
        worker.reservation.resize(0)
        worker.lacks_kv_cache = True
        preserved = worker.model_config.sleep_preserve_parameter_names
        for name, parameter in worker.get_model().named_parameters() if level == 2 else ():
            if not any(fnmatch.fnmatch(name, pattern) for pattern in preserved):
                parameter.data.fill_(float("nan"))
        _record("discard-weights" if level == 2 else "offload-weights")


def _discard(worker, tags):
    assert tags == ("kv_cache",)
    _reserve(worker, WEIGHTS_SHARE)
    worker.lacks_kv_cache = True
    _record("discard-cache")


def _wake_up(worker, tags=None):
    if not worker.reservation.nbytes:
        _record("wake-weights")
    worker.lacks_kv_cache = tags is not None and "kv_cache" not in tags
    _reserve(worker, WEIGHTS_SHARE if worker.lacks_kv_cache else 1.0)
    if not worker.lacks_kv_cache:
        _record("wake-cache")


def _record(event):
    with (Path(os.environ[STATE]) / EVENTS).open("a") as file:
        file.write(f"{event}\n")


def _record_limits(scheduled):
    is_chunked = any(
        new.num_computed_tokens + scheduled.num_scheduled_tokens[new.req_id]
        < len(new.prompt_token_ids)
        for new in scheduled.scheduled_new_reqs
    )
    folder = Path(os.environ[STATE]) / LIMITS
    for limit, is_reached in (("tokens", is_chunked), ("cache", scheduled.preempted_req_ids)):
        if is_reached:
            folder.mkdir(exist_ok=True)
            (folder / limit).touch()


def _only_undisturbed(execute_model):
    @functools.wraps(execute_model)
    def checked(worker, scheduler_output):
        if hasattr(worker, "reservation") and scheduler_output.total_num_scheduled_tokens:
            check_no_rank_waits(worker.local_rank)
            if getattr(worker, "lacks_kv_cache", False):
                raise RuntimeError("CUDA error: an illegal memory access: the KV cache is asleep")
        return execute_model(worker, scheduler_output)

    return checked


def _only_awake(method):
    @functools.wraps(method)
    def checked(worker, *args, **kwargs):
        if hasattr(worker, "reservation") and not worker.reservation.nbytes:
            raise RuntimeError(f"CUDA error: an illegal memory access: {method.__name__} in sleep")
        return method(worker, *args, **kwargs)

    return checked
