"""The one place where transformers or peft makes a model, so that it runs installed code only."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import PretrainedConfig, core_model_loading, modeling_utils
from transformers.integrations import sdpa_attention

from p2pdiloco.patching import original, patch, patched

BUILT_IN_CODE = {
    "trust_remote_code": False,
    "attn_implementation": None,
    "experts_implementation": None,
}
"""The options that make transformers choose among its own kernels. A config may name others, which
a member may lack or which would be downloaded."""


def load_model(kind: Any, source: PretrainedConfig | Path | str | None, **options: object) -> Any:
    """Returns a model of the class `kind`, without code from a checkpoint or kernels from the hub.

    A config as `source` gives new weights. Anything else goes to `from_pretrained`, which uses the
    hub's kernels unless it is told not to.
    """
    if isinstance(source, PretrainedConfig):
        return kind.from_config(source, **BUILT_IN_CODE, **options)
    return kind.from_pretrained(source, use_kernels=False, **BUILT_IN_CODE, **options)


@contextmanager
def counting_tensors(on_count: Callable[[int, int], object]) -> Iterator[None]:
    """Makes transformers report how many of a checkpoint's tensors it has loaded, and of how many.

    Each load reports 0 first, and then each tensor once it is read, quantized and placed.
    """
    usual = original(core_model_loading, "tqdm")

    def tqdm(tensors: Collection[object], **options: object) -> Iterator[object]:
        on_count(0, len(tensors))
        for num_loaded, tensor in enumerate(usual(tensors, **options), start=1):
            yield tensor
            on_count(num_loaded, len(tensors))

    with patched(core_model_loading, "tqdm", tqdm):
        yield


@contextmanager
def unmapped_files() -> Iterator[None]:
    """Makes transformers read each tensor instead of mapping the checkpoint's files.

    Weights that are quantized or moved would otherwise stay mapped, and count as the process's
    memory, until the last one is loaded.
    """
    usual = original(modeling_utils, "safe_open")

    def safe_open(path: object, **how: object) -> object:
        return usual(path, **how | {"backend": "pread"})

    with patched(modeling_utils, "safe_open", safe_open):
        yield


@contextmanager
def sparing_device(on_host: Collection[str]) -> Iterator[None]:
    """Makes transformers load the modules named `on_host` on the host, and reserve no VRAM.

    With a device map, transformers would move those modules to the device in each pass. Its
    reservation would include room for them, and for experts in 16 bits.
    """
    place = original(core_model_loading, "get_device")

    def get_device(device_map: object, name: str, **how: object) -> object:
        module_name = name.rpartition(".")[0]
        return "cpu" if module_name in on_host else place(device_map, name, **how)

    with (
        patched(core_model_loading, "get_device", get_device),
        patched(modeling_utils, "caching_allocator_warmup", lambda *_: None),
    ):
        yield


@contextmanager
def joining_part_by_part() -> Iterator[None]:
    """Makes transformers free each part of a tensor that is stored in parts, once it is copied.

    It would otherwise hold the tensor twice, and a table of n-grams can take 40 GB.
    """
    usual = original(core_model_loading.Concatenate, "convert")

    def convert(operation: Any, stored: dict[str, Any], **context: Any) -> Any:
        if operation.dim != 0 or not operation.num_shards_attribute:
            return usual(operation, stored, **context)
        (parts,) = stored.values()
        return {operation.get_target_pattern(context["target_patterns"]): _drained(parts)}

    with patched(core_model_loading.Concatenate, "convert", convert):
        yield


@contextmanager
def without_values() -> Iterator[None]:
    """Keeps meta tensors on their device while transformers loads them.

    It moves the parts of a very large tensor to the CPU to join them, whatever the device map says.
    """
    usual = original(core_model_loading, "_materialize_copy")

    def materialize(tensor: Tensor, _device: object, dtype: torch.dtype | None) -> object:
        return usual(tensor, "meta", dtype)

    with patched(core_model_loading, "_materialize_copy", materialize):
        yield


def repeat_grouped_heads() -> None:
    """Makes this process's models give each attention head its own keys and values.

    Some devices fuse only that kind of attention, but transformers asks for grouped heads on all.
    """
    patch(sdpa_attention, "use_gqa_in_sdpa", lambda *_: False)


def _drained(parts: list[Tensor]) -> Tensor:
    """Moves the rows of all parts into one tensor, and leaves the list empty.

    The pages of the result take no memory until they are written.
    """
    lengths = [len(part) for part in parts]
    whole = parts[0].new_empty(sum(lengths), *parts[0].shape[1:])
    for rows in whole.split_with_sizes(lengths):
        rows.copy_(parts.pop(0))
    return whole
