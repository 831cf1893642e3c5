"""Gives the null GPU's tensors their values, so that a tiny model really learns on it.

Each operation first runs CUDA's host code, which checks the arguments and allocates the results.
The CPU's kernel then computes on the same memory. Like CUDA's kernels, it computes 16 bits in
float32, and rounds once.
"""

import math
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.nn.attention.bias import CausalBias
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from benchmarks.harness.null_gpu.kernels import KERNELS
from p2pdiloco.patching import original, patch

_WITHOUT_KERNEL = frozenset(
    """empty empty_like empty_strided empty_permuted new_empty new_empty_strided _unsafe_view
    _local_scalar_dense is_pinned _pin_memory record_stream _has_compatible_shallow_copy_type
    _fused_sdp_choice is_same_size is_set_to set_""".split()  # noqa: SIM905
)
"""Apart from views, these are the operations whose host code does all of the work."""

_READING = frozenset(
    """index_put index_put_ _index_put_impl_ embedding_dense_backward equal allclose histc
    bincount masked_scatter_backward""".split()  # noqa: SIM905
)
"""Their host code reads what a kernel has written, so only the CPU runs them. The same holds for
the operations whose result's shape depends on values."""

_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_HALVES = (torch.float16, torch.bfloat16)


def install(numel_max: float = math.inf) -> None:
    """Computes values from now on, in this thread, in all that start later, and in forks.

    With `numel_max`, an operation on floats is skipped if it has a larger tensor. A model of real
    size then runs quickly, with true indices and shapes, but as if its results were all zero.
    """
    _Values.numel_max = numel_max
    start_thread = original(threading.Thread, "_bootstrap_inner")

    def start_with_values(thread: threading.Thread) -> None:
        with _computing():
            start_thread(thread)

    def new_bias(kind: type[CausalBias], *arguments: Any) -> Tensor:
        with _disable_current_modes():  # torch cannot construct this subclass under a mode.
            return Tensor.__new__(kind, *arguments)

    def keep_values() -> None:
        if not torch._C._len_torch_dispatch_stack():
            torch._C._push_on_torch_dispatch_stack(_Values())

    patch(threading.Thread, "_bootstrap_inner", start_with_values)
    patch(CausalBias, "__new__", new_bias)
    torch.backends.cudnn.enabled = False
    keep_values()
    os.register_at_fork(after_in_child=keep_values)  # A node imports torch on another thread.


class _Values(TorchDispatchMode):  # type: ignore[no-untyped-call]
    numel_max = math.inf

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Saves each process the import of the compiler."""
        return False

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not any(map(_is_on_card, _leaves((args, kwargs)))):
            return op(*args, **kwargs)
        if _is_composite(op):  # It arrives whole in inference mode.
            with _computing():
                return op._op_dk(_COMPOSITE, *args, **kwargs)
        if op.is_view or torch.Tag.inplace_view in op.tags or op._opname in _WITHOUT_KERNEL:
            return op(*args, **kwargs)
        if _reads_values(op, args):
            return _only_on_cpu(op, args, kwargs)
        with _same_random_numbers(op, kwargs):
            results = op(*args, **kwargs)
            if _is_too_large((args, kwargs, results), self.numel_max):
                return _with_blank_values(results, self.numel_max)
            values = _compute(op, args, kwargs)
        for result, computed in zip(_leaves(results), _leaves(values), strict=False):
            # Either kernel may leave out a result that its own backward pass does not read.
            if all(isinstance(each, Tensor) and each.numel() for each in (result, computed)):
                _on_host(result).copy_(computed.reshape(result.shape))
        return results


def _is_too_large(arguments: Any, numel_max: float) -> bool:
    tensors = [each for each in _leaves(arguments) if isinstance(each, Tensor)]
    has_floats = any(each.is_floating_point() for each in tensors)
    return has_floats and any(each.numel() > numel_max for each in tensors)


def _with_blank_values(results: Any, numel_max: float) -> Any:
    """Fills the results that may be read: a single truth value is true, and all else is zero."""
    for each in _leaves(results):
        if isinstance(each, Tensor) and (each.numel() <= numel_max or not each.is_floating_point()):
            _on_host(each).fill_(each.dtype == torch.bool and each.numel() == 1)
    return results


@contextmanager
def _computing() -> Iterator[None]:
    """Enters the mode without setting torch's global flags, which threads would mix up."""
    torch._C._push_on_torch_dispatch_stack(_Values())
    try:
        yield
    finally:
        torch._C._pop_torch_dispatch_stack(None)


@cache
def _is_composite(op: Any) -> bool:
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    is_known = torch._C._dispatch_has_kernel(op.name())
    return is_known and has_kernel(op.name(), _COMPOSITE) and not has_kernel(op.name(), "CUDA")


def _reads_values(op: Any, args: Any) -> bool:
    if op._opname == "index":
        return any(each is not None and each.dtype == torch.bool for each in args[1])
    return op._opname in _READING or torch.Tag.dynamic_output_shape in op.tags


def _only_on_cpu(op: Any, args: Any, kwargs: Any) -> Any:
    def to_card(value: Any) -> Any:
        return value.contiguous().cuda() if isinstance(value, Tensor) else value

    kernel = KERNELS.get(op._opname)
    host_args, host_kwargs = _mapped(_on_host, (args, kwargs))
    values = (
        kernel(_by_name(op, host_args, host_kwargs)) if kernel else op(*host_args, **host_kwargs)
    )
    return kwargs.get("out", args[0]) if op._schema.is_mutable else _mapped(to_card, values)


def _compute(op: Any, args: Any, kwargs: Any) -> Any:
    """Runs the CPU's kernel, and returns its results, unless it writes them into its arguments."""
    given = _mapped(_on_host, _by_name(op, args, kwargs))
    widened = _mapped(_widened, given)
    kernel = KERNELS.get(op._opname)
    values = kernel(widened) if kernel else _call(op, widened)
    written = [each.name for each in op._schema.arguments if each.is_write and each.name in given]
    for name in written:
        for target, source in zip(_leaves(given[name]), _leaves(widened[name]), strict=True):
            if source is not target:
                target.copy_(source)
    return None if any(each.alias_info for each in op._schema.returns) else values


def _by_name(op: Any, args: Any, kwargs: Any) -> dict[str, Any]:
    names = (each.name for each in op._schema.arguments)
    return {**dict(zip(names, args, strict=False)), **kwargs}


def _call(op: Any, given: dict[str, Any]) -> Any:
    schema = [each for each in op._schema.arguments if each.name in given]
    args = [given[each.name] for each in schema if not each.kwarg_only]
    return op(*args, **{each.name: given[each.name] for each in schema if each.kwarg_only})


@contextmanager
def _same_random_numbers(op: Any, kwargs: Any) -> Iterator[None]:
    """Makes the CPU's random numbers follow the state of the card's generator."""
    if torch.Tag.nondeterministic_seeded not in op.tags:
        yield
        return
    torch.cuda.init()  # type: ignore[no-untyped-call]
    generator = kwargs.get("generator") or torch.cuda.default_generators[0]
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(hash(tuple(generator.get_state().tolist())))
        yield


def _is_on_card(value: object) -> bool:
    if isinstance(value, Tensor):
        return value.is_cuda
    return isinstance(value, torch.device) and value.type == "cuda"


def _on_host(value: Any) -> Any:
    """Returns what the CPU's kernel takes for an argument. A tensor keeps its memory."""
    if isinstance(value, torch.Generator):
        return None
    if not _is_on_card(value):
        return value
    if isinstance(value, torch.device):
        return torch.device("cpu")
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype)
    memory = value.untyped_storage()
    place = memory.data_ptr(), torch.device("cpu"), memory.nbytes()
    storage = torch._C._construct_storage_from_data_pointer(*place)
    host = torch.empty(0, dtype=value.dtype)
    return host.set_(storage, value.storage_offset(), value.shape, value.stride())


def _widened(value: Any) -> Any:
    return value.float() if isinstance(value, Tensor) and value.dtype in _HALVES else value


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, list | tuple | dict):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _leaves(each)
    else:
        yield value


def _mapped(change: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _mapped(change, each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(_mapped(change, each) for each in value)
    return change(value)
