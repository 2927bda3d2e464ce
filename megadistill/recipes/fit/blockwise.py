"""Runs a transformers model one block at a time, with the activations in a `Store`.

The model is built without weights. Its own forward pass runs once per chunk, with blocks that only
record their arguments. After that, each block is loaded in turn and called with these arguments.

Shape legend: B sequences of a chunk, T tokens of a sequence, H hidden size.
"""

from collections import UserDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from transformers import AutoConfig, AutoModel

from megadistill.recipes.fit.chunks import Chunk
from megadistill.recipes.fit.store import Store, Stored, load

SUBLAYERS = ("self_attn", "linear_attn", "mlp", "shared_mlp")
"""The names of the modules of a block that add to the residual stream, in order."""
STACKED = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}
"""The tensors in which transformers stacks all experts -> the parts of one expert in them."""

Read = Callable[[str], Tensor]
"""A function that returns a model's tensor, given its plain name."""


@dataclass(slots=True, kw_only=True)
class Activations:
    """What one model has computed for one chunk so far."""

    hidden: Stored
    """The `[B, T, H]` input of the current block."""
    calls: list[tuple[tuple[Any, ...], dict[str, Any]]]
    """The other arguments of the current block and of each later one."""
    outputs: dict[str, Any] = field(default_factory=dict)
    """The outputs of the current block's finished sublayers, which are not computed again."""


class _Reached(Exception):  # noqa: N818 - it is not an error
    """Ends a forward pass early. Its arguments are the values that were wanted."""


@dataclass(frozen=True, slots=True)
class Block:
    """A decoder block whose weights are on the device."""

    module: nn.Module
    prefix: str
    """The start of the plain names of its tensors."""
    device: torch.device
    store: Store

    @property
    def sublayers(self) -> list[str]:
        return [name for name in SUBLAYERS if getattr(self.module, name, None) is not None]

    def inputs_of(self, name: str, state: Activations) -> tuple[Any, ...]:
        """Run the block until it calls the module `name`, and return that call's arguments."""

        def stop(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            raise _Reached(*(args or (kwargs["hidden_states"],)))

        with self.module.get_submodule(name).register_forward_pre_hook(stop, with_kwargs=True):
            return self._run_until_reached(state)

    def output_of(self, name: str, state: Activations) -> Tensor:
        """Run the block until the module `name` has returned, and return its output."""

        def stop(_: nn.Module, args: tuple[Any, ...], output: Any) -> None:
            raise _Reached(first_tensor(output))

        with self.module.get_submodule(name).register_forward_hook(stop):
            output: Tensor = self._run_until_reached(state)[0]
        return output

    def advance(self, state: Activations) -> None:
        """Run the whole block, and make its output the input of the next."""
        output_BTH = self._run(state, is_last=True)
        state.outputs.clear()
        state.hidden = self.store.keep(output_BTH)
        del state.calls[0]

    def tensors(self) -> dict[str, Tensor]:
        """Return the block's weights by their plain names."""
        tensors: dict[str, Tensor] = {}
        for key, tensor in self.module.state_dict().items():
            names = _plain_names(self.prefix + key, tensor)
            parts = tensor.flatten(0, 1).chunk(len(names)) if _is_stack(key) else [tensor]
            tensors |= dict(zip(names, parts, strict=True))
        return tensors

    def _run_until_reached(self, state: Activations) -> tuple[Any, ...]:
        try:
            self._run(state)
        except _Reached as reached:
            return reached.args
        raise AssertionError("the block never called the module")

    def _run(self, state: Activations, *, is_last: bool = False) -> Tensor:
        args, kwargs = load(state.calls[0], self.device)
        with ExitStack() as stack:
            for name in self.sublayers:
                module = self.module.get_submodule(name)
                once = self._once(name, module.forward, state, is_last=is_last)
                stack.enter_context(_forward(module, once))
            for value in kwargs.values():
                if isinstance(value, UserDict):
                    stack.enter_context(self._shared(value))
            return first_tensor(self.module(load(state.hidden, self.device), *args, **kwargs))

    def _once(
        self, name: str, forward: Callable[..., Any], state: Activations, *, is_last: bool
    ) -> Callable[..., Any]:
        def remembered(*args: Any, **kwargs: Any) -> Any:
            if name in state.outputs:
                return load(state.outputs[name], self.device)
            output = forward(*args, **kwargs)
            if not is_last:
                state.outputs[name] = self.store.keep(output)
            return output

        return remembered

    @contextmanager
    def _shared(self, values: UserDict[Any, Any]) -> Iterator[None]:
        """Load the dictionary in which Gemma 4's blocks leave keys and values for later ones."""
        stored = dict(values)
        loaded = load(stored, self.device)
        values.update(loaded)
        try:
            yield
        finally:
            new = {key: value for key, value in values.items() if value is not loaded.get(key)}
            values.update(stored | self.store.keep(new))


class BlockwiseModel:
    """A text model of which only one part at a time has weights."""

    def __init__(
        self,
        directory: Path,
        read: Read,
        device: torch.device,
        dtype: torch.dtype,
        store: Store | None = None,
    ) -> None:
        """Build the architecture in `directory`, whose weights `read` returns.

        Models whose activations exist at the same time must share a `store`.
        """
        self.read = read
        self.store = store or Store.of_rank()
        self._device = device
        config = AutoConfig.from_pretrained(directory).get_text_config()
        # Buffers, such as the rotary frequencies, are not in the files and need their real values.
        with register_module_parameter_registration_hook(_without_storage):  # type: ignore[arg-type]
            self._model: Any = AutoModel.from_config(  # type: ignore[no-untyped-call]
                config, dtype=dtype, attn_implementation="sdpa", experts_implementation="eager"
            )
        self._model.eval().requires_grad_(False)
        self._blocks = list(self._model.layers)
        self._model.layers = nn.ModuleList(_Recorder() for _ in self._blocks)
        for module in self._model.modules():
            for name, buffer in module.named_buffers(recurse=False):
                setattr(module, name, buffer.to(device))

    def embed(self, chunks: Sequence[Chunk]) -> list[Activations]:
        """Compute the arguments of every block, and the input of the first, for each chunk."""
        states = []
        with self._loaded(self._model, "model."):
            for chunk in chunks:
                inputs = {
                    "input_ids": chunk.token_ids_BT,
                    "position_ids": chunk.positions_BT,
                    "attention_mask": chunk.mask_B1TT,
                }
                moved = {k: v.to(self._device) for k, v in inputs.items() if v is not None}
                self._model(**moved, use_cache=False)
                calls = self.store.keep(tuple(one.calls.pop() for one in self._model.layers))
                states.append(Activations(hidden=calls[0][0], calls=[call[1:] for call in calls]))
        return states

    @contextmanager
    def block(self, index: int) -> Iterator[Block]:
        """Load a block onto the device."""
        prefix = f"model.layers.{index}."
        with self._loaded(self._blocks[index], prefix):
            yield Block(self._blocks[index], prefix, self._device, self.store)

    @contextmanager
    def final_norm(self) -> Iterator[nn.Module]:
        """Load the norm that precedes the LM head."""
        with self._loaded(self._model.norm, "model.norm."):
            yield self._model.norm

    @contextmanager
    def _loaded(self, module: nn.Module, prefix: str) -> Iterator[None]:
        empty = module.state_dict()
        tensors = {}
        for key, like in empty.items():
            parts = [
                self.read(name).to(self._device, like.dtype, copy=True)
                for name in _plain_names(prefix + key, like)
            ]
            tensors[key] = torch.cat(parts).view(like.shape) if _is_stack(key) else parts[0]
        module.load_state_dict(tensors, assign=True)
        del tensors, parts
        try:
            yield
        finally:
            module.load_state_dict(empty, assign=True)


class _Recorder(nn.Module):
    """Takes the place of a block, and records its arguments."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[tuple[Tensor, tuple[Any, ...], dict[str, Any]]] = []

    def forward(self, hidden_BTH: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        self.calls.append((hidden_BTH, args, kwargs))
        return hidden_BTH


def first_tensor(output: Any) -> Tensor:
    """Return a module's main output. Attention also returns its weights."""
    tensor: Tensor = output[0] if isinstance(output, tuple) else output
    return tensor


def _without_storage(module: nn.Module, name: str, parameter: nn.Parameter) -> nn.Parameter:
    return nn.Parameter(parameter.to("meta"), requires_grad=False)


def _is_stack(key: str) -> bool:
    stem, _, kind = key.rpartition(".")
    return stem.endswith(".experts") and kind in STACKED


def _plain_names(name: str, tensor: Tensor) -> list[str]:
    """List the plain names of the parts of one of transformers' tensors, in order."""
    if not _is_stack(name):
        return [name]
    stem, _, kind = name.rpartition(".")
    return [f"{stem}.{n}.{part}.weight" for n in range(len(tensor)) for part in STACKED[kind]]


@contextmanager
def _forward(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    """Replace a module's forward function for the duration of the block."""
    module.forward = forward
    try:
        yield
    finally:
        del module.forward
