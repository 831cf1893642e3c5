"""Writes a model with its original checkpoint's names, shards and settings."""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from pathlib import Path

import torch
from safetensors.torch import save
from torch import Tensor
from transformers import GenerationConfig, PreTrainedModel

from p2pdiloco.export.origin import Origin
from p2pdiloco.export.settings import add_older_keys, editing
from p2pdiloco.export.tensor_names import TensorNames
from p2pdiloco.models.fit import Precision
from p2pdiloco.models.four_bit import unpacked

WEIGHTS_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"

_FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


def dtype_of(precision: Precision) -> torch.dtype:
    return torch.bfloat16 if precision == "bf16" else torch.float32


def base_precision(origin: Origin, precision: Precision) -> Precision:
    """Returns the smallest precision in which a base loses nothing that the export keeps."""
    stored = _FLOATS.keys() & {each.dtype for each in origin.tensors.values()}
    return "bf16" if stored == {"BF16"} else "fp16" if stored == {"F16"} else precision


def write_model(
    model: PreTrainedModel,
    origin: Origin,
    folder: Path,
    precision: Precision,
    value_of: Callable[[Tensor], Tensor] = lambda tensor: tensor,
) -> None:
    """Writes weights, config and the checkpoint's other files. The model has no adapter, but
    `value_of` may add one to its tensors."""
    dtype = dtype_of(precision)
    origin.write_files(folder)
    if not origin.tensors:
        _write_new(model.to(dtype), folder)
        return
    _write_shards(model, origin, folder, dtype, value_of)
    with editing(folder / "config.json") as config:
        config.pop("quantization_config", None)
        set_dtype(config, dtype)
        if _has_own_head(model) and _says_tied(config, model):
            for table in (config, config.get("text_config", {})):
                table["tie_word_embeddings"] = False


def write_beside_adapter(origin: Origin, folder: Path) -> None:
    """Writes the checkpoint's files, except those that would make the folder look like a whole
    model."""
    origin.write_files(folder, but=("config.json", INDEX_FILE))


def set_dtype(config: dict[str, object], dtype: torch.dtype) -> None:
    """Sets the dtype wherever the config names one, since transformers 5 loads the weights in
    it."""
    name = str(dtype).removeprefix("torch.")
    for table in (config, *(each for each in config.values() if isinstance(each, dict))):
        table.update({key: name for key in ("dtype", "torch_dtype") if table.get(key)})
    if not (config.get("dtype") or config.get("torch_dtype")):
        config["torch_dtype"] = name


def _write_new(model: PreTrainedModel, folder: Path) -> None:
    settings = getattr(model, "generation_config", None)
    if settings is not None:  # many checkpoints have some that transformers refuses to save
        model.generation_config = GenerationConfig()
    model.save_pretrained(folder)
    if settings is not None:
        model.generation_config = settings
        settings.to_json_file(folder / "generation_config.json")
    with editing(folder / "config.json") as config:
        add_older_keys(config, model.config)


def _write_shards(
    model: PreTrainedModel,
    origin: Origin,
    folder: Path,
    dtype: torch.dtype,
    value_of: Callable[[Tensor], Tensor],
) -> None:
    """Holds one tensor at a time. Each is computed twice, since a file's header comes first and a
    tensor's type depends on its values."""
    names, stored = TensorNames(model, origin.tensors), origin.tensors
    carried = unpacked({name: _carried(origin, name) for name in names.unused})
    floats = Counter(_FLOATS[each.dtype] for each in stored.values() if each.dtype in _FLOATS)
    usual = max(floats, key=floats.__getitem__, default=dtype)

    def tensors() -> Iterator[tuple[str, Tensor]]:
        own = (each for each in names.values(value_of) if each[0] not in carried)
        newest = ((name, _newest(value, origin.tensor(name))) for name, value in own)
        for name, value in chain(newest, carried.items()):
            came_as = _FLOATS.get(stored[name].dtype) if name in stored else None
            if came_as is usual and usual.itemsize > dtype.itemsize:
                came_as = None  # the export is meant to be smaller
            yield name, _as_stored(value, came_as, dtype)

    layout = {name: tensor.to("meta") for name, tensor in tensors()}
    last_file = max(each.file for each in stored.values())
    places = {name: stored[name].file if name in stored else last_file for name in layout}
    offsets: dict[str, int] = {}
    for file in set(places.values()):
        offsets |= _write_header(folder / file, {n: layout[n] for n in layout if places[n] == file})
    for name, tensor in tensors():
        with (folder / places[name]).open("r+b") as shard:
            shard.seek(offsets[name])
            shard.write(tensor.contiguous().view(-1).view(torch.uint8).numpy().data)
    if set(places.values()) == {WEIGHTS_FILE}:
        (folder / INDEX_FILE).unlink(missing_ok=True)
        return
    with editing(folder / INDEX_FILE) as index:
        index["metadata"] = index.get("metadata", {}) | {
            "total_size": sum(each.nbytes for each in layout.values())
        }
        index["weight_map"] = places


def _write_header(path: Path, layout: Mapping[str, Tensor]) -> dict[str, int]:
    """Begins a safetensors file, and returns where each tensor belongs. The library, which writes
    only whole files, supplies the names of the types and an order that keeps tensors aligned."""
    empty = {name: torch.empty(0, dtype=each.dtype) for name, each in layout.items()}
    header, starts, end = json.loads(save(empty, {"format": "pt"})[8:]), {}, 0
    for name in (name for name in header if name in layout):
        starts[name], end = end, end + layout[name].nbytes
        header[name] |= {"shape": layout[name].shape, "data_offsets": (starts[name], end)}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(len(text).to_bytes(8, "little") + text)
    return {name: 8 + len(text) + start for name, start in starts.items()}


def _carried(origin: Origin, name: str) -> Tensor:
    tensor = origin.tensor(name)
    assert tensor is not None, "a run carries what its model does not load"
    return tensor


def _newest(value: Tensor, original: Tensor | None) -> Tensor:
    """Returns `original` if only loading has changed the value, and otherwise `value`."""
    is_same = original is not None and torch.equal(original.to(value.dtype), value)
    return original if original is not None and is_same else value


def _as_stored(value: Tensor, came_as: torch.dtype | None, dtype: torch.dtype) -> Tensor:
    """Converts to the checkpoint's dtype if that is lossless, so that an unchanged tensor keeps its
    bytes."""
    if value.dtype not in _FLOATS.values():
        return value
    if came_as and torch.equal((same := value.to(came_as)).to(value.dtype), value):
        return same
    return value.to(dtype)


def _has_own_head(model: PreTrainedModel) -> bool:
    head = model.get_output_embeddings()
    return head is not None and head.weight is not model.get_input_embeddings().weight


def _says_tied(config: dict[str, object], model: PreTrainedModel) -> bool:
    text = config.get("text_config")
    tables = (config, text if isinstance(text, dict) else {})
    said = [table["tie_word_embeddings"] for table in tables if "tie_word_embeddings" in table]
    return any(said or [getattr(type(model.config), "tie_word_embeddings", False)])
