"""Weights over a real gloo group, and through mapped memory, between threads of this process; through mapped
memory between processes, too."""

import inspect
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from multiprocessing import get_context
from multiprocessing.queues import Queue
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.multiprocessing.reductions import rebuild_cuda_tensor

from megadistill.inference.rollout.wire import Meeting
from megadistill.inference.weight_sync import broadcast, mapped
from megadistill.inference.weight_sync.broadcast import Link, Sent, receive, send
from megadistill.inference.weight_sync.checksum import checksum

CPU = torch.device("cpu")


def tensors() -> list[tuple[str, torch.Tensor]]:
    """Of several types and odd sizes, one larger than a piece, one that is no whole block of memory."""
    # Threads call this at once, and would take each other's numbers from torch's own generator.
    randn = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    return [
        ("odd", randn(7).bfloat16()),
        ("bytes", torch.arange(5, dtype=torch.uint8)),
        ("double", randn(3, 2, dtype=torch.float64)),
        ("large", randn(40, 5)),
        ("turned", randn(4, 6).t()),
        ("number", torch.tensor(2.5)),
    ]


Store = dist.TCPStore


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    """The trainers' store; pieces are small, and so is the memory that is mapped."""
    monkeypatch.setattr(broadcast, "PIECE_BYTES", 128)
    monkeypatch.setattr(mapped, "MIN_BUFFER_BYTES", 100)
    return Store("127.0.0.1", 0, is_master=True, wait_for_workers=False)


all_ways = pytest.mark.parametrize("way", ["gloo", "mapped", "first mapped"])


def meeting_at(store: Store, num_workers: int, way: str, timeout_s: float = 20) -> Meeting:
    return Meeting(
        host="127.0.0.1",
        port=store.port,
        key="weights",
        num_workers=num_workers,
        timeout_s=timeout_s,
        mapped=way == "mapped",
        shares_gpu=way == "first mapped",
        own_host="127.0.0.1",
    )


def on_all[Found](
    store: Store,
    way: str,
    trainer: Callable[[Link], Sent],
    worker: Callable[[Link], Found],
    timeout_s: float = 20,
) -> tuple[Sent, list[Found]]:
    """What the trainer and two workers return, each on a thread of its own."""
    meeting = meeting_at(store, 2, way, timeout_s)
    all_have_met = threading.Barrier(3)

    def link(rank: int) -> Link:
        """A link that is dropped while others still connect breaks theirs."""
        own = Link(meeting, rank, CPU)
        all_have_met.wait(20)
        return own

    with ThreadPoolExecutor(3) as threads:
        sent = threads.submit(lambda: trainer(link(0)))
        found = [threads.submit(lambda rank: worker(link(rank)), rank) for rank in (1, 2)]
        return sent.result(), [one.result() for one in found]


@all_ways
def test_every_worker_receives_each_version_of_the_tensors(store: Store, way: str) -> None:
    all_have_it = threading.Barrier(3)

    def twice(link: Link) -> tuple[str, list[tuple[str, torch.Tensor]]]:
        first = checksum(receive(link))
        all_have_it.wait(20)
        return first, list(receive(link))

    def trainer(link: Link) -> Sent:
        send(link, iter(reversed(tensors())), lambda: None)
        all_have_it.wait(20)
        return send(link, iter(tensors()), lambda: None)

    sent, found = on_all(store, way, trainer, twice)
    for first, own in found:
        assert first == checksum(reversed(tensors()))
        assert [name for name, _ in own] == [name for name, _ in tensors()]
        assert all(
            torch.equal(tensor, expected) and tensor.dtype == expected.dtype
            for (_, tensor), (_, expected) in zip(own, tensors(), strict=True)
        )
    assert sent.checksum == checksum(tensors())
    assert sent.num_bytes == sum(tensor.nbytes for _, tensor in tensors())


def test_no_shared_buffer_grows_to_the_size_of_a_large_tensor(store: Store) -> None:
    with patch.object(mapped.Buffer, "new", wraps=mapped.Buffer.new) as new:
        sent, found = on_all(
            store,
            "first mapped",
            lambda link: send(link, tensors(), lambda: None),
            lambda link: checksum(receive(link)),
        )
    assert found == 2 * [sent.checksum]
    assert max(call.args[0] for call in new.call_args_list) == broadcast.PIECE_BYTES


def test_the_trainer_gives_up_on_a_worker_that_never_joins(store, monkeypatch):
    monkeypatch.setattr(broadcast, "MEETING", timedelta(seconds=0.5))
    with pytest.raises(RuntimeError, match="500ms"):
        Link(meeting_at(store, 1, "gloo", timeout_s=3600), 0, CPU)


@all_ways
def test_a_worker_times_out_on_an_unresponsive_trainer(store: Store, way: str) -> None:
    def worker(link: Link) -> str:
        with pytest.raises(RuntimeError) as caught:
            list(receive(link))
        return str(caught.value)

    silent = Sent(num_bytes=0, checksum="")
    _, messages = on_all(store, way, lambda _: silent, worker, timeout_s=3)
    assert all("from the trainer" in m and " 3 s" in m for m in messages)


@all_ways
def test_the_trainer_detects_a_failed_worker_while_sending(store: Store, way: str) -> None:
    """The workers never take the pieces; what `look` raises ends the waiting."""
    heard = threading.Event()

    def look() -> None:
        raise ConnectionError("engine 1 is gone")

    def trainer(link: Link) -> Sent:
        with pytest.raises(ConnectionError, match="engine 1 is gone"):
            send(link, iter(many()), look)
        heard.set()
        return Sent(num_bytes=0, checksum="")

    def many() -> Iterator[tuple[str, torch.Tensor]]:
        for number in range(8):
            yield str(number), torch.zeros(1 << 12)

    on_all(store, way, trainer, lambda link: heard.wait(link.timeout.total_seconds()))


def read_in_a_process(meeting: Meeting, rank: int, device: str, results: Queue[str]) -> None:
    """A worker's checksum of two versions."""
    link = Link(meeting, rank, torch.device(device))
    for _ in range(2):
        results.put(checksum(receive(link)))


@pytest.mark.multi
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda:0", marks=pytest.mark.gpu)])
def test_other_processes_read_the_trainers_memory(store: Store, device: str) -> None:
    """A GPU's, too, which the workers share with the trainer."""
    context = get_context("spawn")
    results: Queue[str] = context.Queue()
    meeting = meeting_at(store, 2, way="mapped", timeout_s=120)
    workers = [
        context.Process(target=read_in_a_process, args=(meeting, rank, device, results))
        for rank in (1, 2)
    ]
    for worker in workers:
        worker.start()
    link = Link(meeting, 0, torch.device(device))
    for own in (tensors(), tensors()[::-1][:4]):
        sent = send(link, ((name, tensor.to(device)) for name, tensor in own), lambda: None)
        assert [results.get(timeout=60) for _ in workers] == [sent.checksum] * 2
        assert sent.checksum == checksum(own)
    for worker in workers:
        worker.join(60)
        assert worker.exitcode == 0


def test_cuda_ipc_handle_fields_match_the_torch_argument_order() -> None:
    """`mapped` takes apart what one function of torch returns, and gives it to the other."""
    names = list(inspect.signature(rebuild_cuda_tensor).parameters)
    assert names == [
        *("tensor_cls", "tensor_size", "tensor_stride", "tensor_offset", "storage_cls", "dtype"),
        *("storage_device", "storage_handle", "storage_size_bytes", "storage_offset_bytes"),
        *("requires_grad", "ref_counter_handle", "ref_counter_offset"),
        *("event_handle", "event_sync_required"),
    ]


def test_only_expandable_segments_are_turned_off_for_shared_buffers() -> None:
    read = torch._C._accelerator_getAllocatorSettings
    users = "max_split_size_mb:64, expandable_segments: True"
    torch._C._accelerator_setAllocatorSettings(users)
    with mapped.without_expandable_segments():
        inside = read()
    after = read()
    # The earlier settings cannot be restored: PyTorch also remembers a string that it rejected.
    torch._C._accelerator_setAllocatorSettings("expandable_segments:False")
    assert (inside, after) == ("max_split_size_mb:64, expandable_segments:False", users)
