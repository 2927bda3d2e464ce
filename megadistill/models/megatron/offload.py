"""Offloading of idle models to pinned host memory. On a CPU nothing is moved."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from megadistill.types import Switch


class TeacherOffloader:
    """The manager that keeps only the current, or most recently used, teachers on the device.

    A teacher can be prefetched, which evicts the ones on the device. With `student.offload`, the
    student's gradients and frozen weights take turns with the teachers.
    """

    def __init__(self, device: torch.device, *, moves: bool | None = None) -> None:
        """Create an offloader. `moves` turns offloading on or off; by default it is on for GPUs."""
        self._device = device
        self._moves = device.type == "cuda" if moves is None else moves
        self._names: dict[torch.nn.Module, str] = {}
        self._on_leave: dict[torch.nn.Module, Callable[[], None]] = {}
        self._host_copies: dict[Tensor, Tensor] = {}
        self._resident: list[torch.nn.Module] = []
        self._incoming: tuple[torch.nn.Module, _Fetch] | None = None
        self._switches: list[Switch] = []

    def park(
        self, name: str, model: torch.nn.Module, on_leave: Callable[[], None] = lambda: None
    ) -> None:
        """Register a model and offload its frozen weights. `on_leave` may free more each time."""
        if not self._moves:
            return
        self._names[model] = name
        self._on_leave[model] = on_leave
        for parameter in _frozen(model):
            host = parameter.data.cpu()
            on_gpu = self._device.type == "cuda"
            self._host_copies[parameter] = host.pin_memory() if on_gpu else host
        self._offload(model)

    def manages(self, model: torch.nn.Module) -> bool:
        """Return whether `model` leaves the device when another one needs it."""
        return model in self._names

    @contextlib.contextmanager
    def on_device(self, *models: torch.nn.Module) -> Iterator[None]:
        """Keep `models` on the device within this context. They stay until they are evicted."""
        self._settle([model for model in models if model in self._names])
        yield

    def prefetch(self, model: torch.nn.Module) -> None:
        """Evict the resident models and start copying `model` to the device.

        The copy overlaps with computation on the device.
        """
        if model not in self._names or model in self._resident:
            return
        if self._incoming is not None and self._incoming[0] is model:
            return
        self._finish_fetch()
        for other in self._resident:
            self._offload(other)
        self._resident = []
        self._incoming = model, self._fetch(model)

    def leave(self) -> None:
        """Offload all models, so that colocated engines can use the memory for sampling."""
        self._finish_fetch()
        for model in self._resident:
            self._offload(model)
        self._resident = []

    def weight(self, parameter: torch.nn.Parameter) -> Tensor:
        """Return a parameter's values on the device, copying them if its model is offloaded."""
        resident = {p for model in self._resident for p in model.parameters()}
        if parameter in resident or parameter not in self._host_copies:
            return parameter.detach()
        return self._host_copies[parameter].to(self._device, non_blocking=True)

    def overwrite(self, weight: Tensor, values: Tensor) -> None:
        """Set a teacher's weight in host memory, and on the device if it is there."""
        self._finish_fetch()  # It would otherwise install the old values later.
        weight.data.copy_(values)
        host = self._host_copies.get(weight)
        if host is not None and host.data_ptr() != weight.data_ptr():
            host.copy_(values)

    def switches(self) -> list[Switch]:
        """Return the copies to the device since the last call, in order."""
        switches, self._switches = self._switches, []
        return switches

    def _settle(self, models: Sequence[torch.nn.Module]) -> None:
        if not models:
            return
        self._finish_fetch()
        for model in self._resident:
            if model not in models:
                self._offload(model)
        for model in models:
            if model not in self._resident:
                self._incoming = model, self._fetch(model)
                self._finish_fetch()
        self._resident = list(models)

    def _fetch(self, model: torch.nn.Module) -> _Fetch:
        return _Fetch({p: self._host_copies[p] for p in _frozen(model)}, self._device)

    def _finish_fetch(self) -> None:
        """Wait for the copy in progress, if there is one."""
        if self._incoming is None:
            return
        (model, fetch), self._incoming = self._incoming, None
        start = time.perf_counter()
        seconds = fetch.finish()
        waited_s = time.perf_counter() - start
        self._resident.append(model)
        self._switches.append(
            Switch(
                model=self._names[model],
                num_bytes=fetch.num_bytes,
                seconds=seconds,
                waited_s=waited_s,
            )
        )

    def _offload(self, model: torch.nn.Module) -> None:
        """Free the device memory of the model's frozen weights, whose host copy is current."""
        for parameter in _frozen(model):
            parameter.data = self._host_copies[parameter]
        self._on_leave[model]()


def _frozen(model: torch.nn.Module) -> list[torch.nn.Parameter]:
    return [parameter for parameter in model.parameters() if not parameter.requires_grad]


class _Fetch:
    """An asynchronous copy of a model's weights from the host, on its own CUDA stream."""

    def __init__(self, host_copies: dict[torch.nn.Parameter, Tensor], device: torch.device) -> None:
        self.num_bytes = sum(host.nbytes for host in host_copies.values())
        self._destinations = {p: torch.empty_like(h, device=device) for p, h in host_copies.items()}
        self._start_time = time.perf_counter()
        self._events: list[torch.cuda.Event] = []
        if device.type != "cuda":
            for parameter, host in host_copies.items():
                self._destinations[parameter].copy_(host)
            return
        # The destination was allocated on the compute stream and may have held another model, so
        # the copy must wait for all the work that is already queued there.
        stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        stream.wait_stream(torch.cuda.current_stream(device))
        start, end = (
            torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
            for _ in range(2)
        )
        with torch.cuda.stream(stream):
            start.record(stream)
            for parameter, host in host_copies.items():
                self._destinations[parameter].copy_(host, non_blocking=True)
            end.record(stream)
        self._events = [start, end]

    def finish(self) -> float:
        """Wait for the copy, point the parameters at it, and return its duration in seconds."""
        seconds = time.perf_counter() - self._start_time
        if self._events:
            start, end = self._events
            end.synchronize()
            seconds = start.elapsed_time(end) / 1000
        for parameter, destination in self._destinations.items():
            parameter.data = destination
        return seconds
