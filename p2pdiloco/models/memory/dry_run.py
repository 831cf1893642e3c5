"""Runs torch code on the CPU without its large computations, and counts the memory of its tensors.

A large result has its real shape and type, but holds zeros whose pages are never touched. Small
results are computed. Code that reads values, such as a router, therefore runs too, which it would
not with meta or fake tensors.
"""

import mmap
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

COMPUTED_VALUES_MAX = 1 << 16
"""The largest tensor that is really computed. It covers a pass's positions and routers' choices."""


class DryRun(TorchDispatchMode):
    """A context that counts the bytes of the tensors made within it, for as long as they live."""

    def __init__(self, earlier: DryRun | None = None) -> None:
        """Starts a new count, and reuses the result shapes that an `earlier` run has cached."""
        super().__init__()  # type: ignore[no-untyped-call]
        self.used_bytes = 0
        self.peak_bytes = 0
        self._shapes: dict[str, Any] = earlier._shapes if earlier else {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func.is_view:
            return func(*args, **kwargs)
        inputs = tensors_in([*args, *kwargs.values()])
        results = self.execute(func, *args, **kwargs)
        known = [each.untyped_storage() for each in inputs]
        for storage in (each.untyped_storage() for each in tensors_in(results)):
            if not any(storage is each for each in known):
                self._count(storage.nbytes())
                weakref.finalize(storage, self._count, -storage.nbytes())
        return results

    def _count(self, num_bytes: int) -> None:
        self.used_bytes += num_bytes
        self.peak_bytes = max(self.peak_bytes, self.used_bytes)

    def execute(self, func: Any, *args: Any, **kwargs: Any) -> Any:
        """Returns an operation's results without counting them.

        The operation really runs if its inputs and results are small, or if the shapes of its
        results depend on values. Otherwise the results are zeros in the shapes that the meta device
        gives, which are cached.
        """
        inputs = tensors_in([*args, *kwargs.values()])
        is_small = _are_small(inputs)
        if func._schema.is_mutable:
            return _execute_mutating(func, args, kwargs, is_small)
        if func._opname == "_unsafe_view" or (is_small and _stays_small(func, inputs)):
            return func(*args, **kwargs)
        layouts = mapped(_layout_of, [args, *kwargs.items()])
        key = repr((id(func), layouts))
        if key not in self._shapes:
            self._shapes[key] = _shapes_of(func, args, kwargs)
        shapes = self._shapes[key]
        if shapes is None or (is_small and _are_small(tensors_in(shapes))):
            return func(*args, **kwargs)
        return mapped(untouched_like, shapes)


def _shapes_of(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Returns an operation's results on the meta device, or None if they depend on values."""
    meta_args, meta_items = mapped(_on_meta, [args, [*kwargs.items()]])
    if func._opname == "_grouped_mm":  # its meta kernel takes only bf16
        left, right, ends = meta_args[:3]
        groups_shape = ends.shape if right.ndim == 2 else ()
        return left.new_empty(*groups_shape, len(left), right.shape[-1])
    meta_kwargs = dict(meta_items)
    if "device" in kwargs:
        meta_kwargs["device"] = "meta"
    try:
        return func(*meta_args, **meta_kwargs)
    except RuntimeError:
        return None


def untouched_like(like: Tensor) -> Tensor:
    """Returns zeros on the CPU with the layout of a meta tensor. They take no memory."""
    num_bytes = like.untyped_storage().nbytes()
    if not num_bytes:
        return torch.empty_like(like, device="cpu")
    pages = mmap.mmap(-1, num_bytes, mmap.MAP_PRIVATE | mmap.MAP_NORESERVE)
    return torch.frombuffer(pages, dtype=like.dtype).as_strided_(like.shape, like.stride())


def mapped(change: Callable[[Tensor], Any], value: Any) -> Any:
    """Applies `change` to each tensor in nested lists and tuples, much faster than `tree_map`."""
    if isinstance(value, list | tuple):
        changed = [mapped(change, each) for each in value]
        return changed if isinstance(value, list) else tuple(changed)
    return change(value) if isinstance(value, Tensor) else value


def tensors_in(value: Any) -> list[Tensor]:
    found: list[Tensor] = []
    mapped(found.append, value)
    return found


def _execute_mutating(func: Any, args: Any, kwargs: dict[str, Any], is_small: bool) -> Any:
    """Returns the results of an operation that writes to its arguments.

    A large operation is skipped, unless it changes the shape of a tensor.
    """
    is_in_place = func._opname.endswith("_")
    written = args[:1] if is_in_place else tensors_in([*kwargs.values()])
    outputs = tensors_in(written)
    resizes = any(output.numel() == 0 for output in outputs)
    if is_small or resizes or not written or torch.Tag.inplace_view in func.tags:
        return func(*args, **kwargs)
    if _are_small(outputs) and not is_in_place:
        torch._foreach_zero_(outputs)  # They may be used as indices, so they need valid values.
    results = tuple(written[: len(func._schema.returns)])
    if not results:
        return None
    return results[0] if len(results) == 1 else results


def _layout_of(tensor: Tensor) -> tuple[torch.Size, tuple[int, ...], torch.dtype]:
    return tensor.shape, tensor.stride(), tensor.dtype


def _on_meta(tensor: Tensor) -> Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta")


def _are_small(tensors: list[Tensor]) -> bool:
    return all(each.numel() <= COMPUTED_VALUES_MAX for each in tensors)


def _stays_small(func: Any, inputs: list[Tensor]) -> bool:
    """Returns whether an operation is elementwise and has a small result.

    Such an operation is run directly, because its meta kernel takes longer than the real one.
    """
    if torch.Tag.pointwise not in func.tags:
        return False
    result_shape = np.broadcast_shapes(*(each.shape for each in inputs))
    return bool(np.prod(result_shape) <= COMPUTED_VALUES_MAX)
