"""Writes a model with its original checkpoint's names, shards and settings.

A frozen base is never loaded whole. In a run with an adapter, the model is a skeleton without the
base's weights. Each matrix is read, merged with the adapter and written one block of rows at a
time. A tensor that transformers fuses, or that is stored in 4 bits, is a single block.
"""

import json
import os
import shutil
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import save
from torch import Tensor
from transformers import GenerationConfig, PreTrainedModel
from transformers.pytorch_utils import Conv1D

from p2pdiloco.data.records import Progress
from p2pdiloco.export.origin import FLOATS, Origin
from p2pdiloco.export.settings import add_older_keys, editing
from p2pdiloco.export.tensor_names import TensorNames, Value, is_part_of
from p2pdiloco.models.adapters import adapts_an_end
from p2pdiloco.models.earlier import BASE_FOLDER
from p2pdiloco.models.frozen_base.frozen_ends import lookup_tables
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.run_model import BlocksOf, RunModel, in_memory, rebuild_model, set_weights
from p2pdiloco.models.skeleton import load_skeleton
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed, sha256_of

WEIGHTS_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"


BLOCK_ROWS = 512
"""The rows in a block. At the widths of an 8B model, a block takes 8 to 29 MB in float32."""


def dtype_of(precision: Precision) -> torch.dtype:
    return torch.bfloat16 if precision == "bf16" else torch.float32


def write_model(
    model: PreTrainedModel,
    origin: Origin,
    folder: Path,
    precision: Precision,
    blocks_of: BlocksOf = in_memory,
    progress: Progress = lambda *_: None,
) -> None:
    """Writes the weights, the config and the checkpoint's other files.

    The model has no adapter, but `blocks_of` may merge one into its tensors. `progress` is called
    with 0 before any shard of a checkpoint is written.
    """
    dtype = dtype_of(precision)
    if not origin.tensors:
        origin.write_files(folder)
        _write_new(model.to(dtype), folder)
        return
    _write_shards(model, origin, folder, dtype, blocks_of, progress)
    with editing(folder / "config.json") as config:
        config.pop("quantization_config", None)
        set_dtype(config, dtype)
        if _has_own_head(model) and _says_tied(config, model):
            for table in (config, config.get("text_config", {})):
                table["tie_word_embeddings"] = False


def write_run_adapter(built: RunModel, spec: RunSpec, files: RunFiles, folder: Path) -> None:
    """Writes the adapter, together with its base unless that is on the hub.

    peft resolves a relative path from the working directory. The config therefore names a copy of
    the base outside the export, which remains valid when the export is moved.
    """
    assert spec.genesis
    hub = spec.genesis.manifest.hub
    if hub:
        built.save_adapter(folder, hub.repository, hub.revision)
        return
    built.save_adapter(folder, str(_original_base(spec, folder) or files.base))
    (folder / BASE_FOLDER).mkdir()
    Origin(spec, files).write_files(folder / BASE_FOLDER)
    for name in (file.name for file in listed(spec, "base/")):
        with suppress(OSError):  # If the link cannot be made, the file exists or is copied below.
            (folder / name).hardlink_to((files.root / name).resolve())
        if not (folder / name).exists():
            shutil.copyfile(files.root / name, folder / name)


def write_beside_adapter(origin: Origin, folder: Path) -> None:
    """Writes the checkpoint's files, except those that would make the folder look like a whole
    model."""
    origin.write_files(folder, but=("config.json", INDEX_FILE))


def set_dtype(config: dict[str, object], dtype: torch.dtype) -> None:
    """Sets the dtype wherever the config names one, as transformers 5 loads the weights in it."""
    name = str(dtype).removeprefix("torch.")
    for table in (config, *(each for each in config.values() if isinstance(each, dict))):
        table.update({key: name for key in ("dtype", "torch_dtype") if table.get(key)})
    if not (config.get("dtype") or config.get("torch_dtype")):
        config["torch_dtype"] = name


def trained_model(
    spec: RunSpec, files: RunFiles, anchors: Sequence[Vector]
) -> tuple[RunModel, BlocksOf]:
    """Returns the model with these fragments, and a function that reads its unadapted tensors."""
    base, blocks_of = _stored_base(spec, files) if spec.adapter else (None, in_memory)
    built = rebuild_model(spec, files, base=base)
    set_weights(built.model, spec, anchors)
    return built, blocks_of


def _original_base(spec: RunSpec, export: Path) -> Path | None:
    """Returns the folder that the spec names, if it is on this machine and unchanged. A relative
    path starts at the spec file, which is looked for in the working directory and at the export."""
    digests = {Path(file.name).name: file.sha256 for file in listed(spec, "base/")}
    for root in (Path(), export, *export.absolute().parents):
        folder = Path(os.path.abspath(root / os.path.expanduser(str(spec.model.checkpoint))))
        with suppress(OSError):
            if all((folder / n).is_file() and sha256_of(folder / n) == digests[n] for n in digests):
                return folder
    return None


def _write_new(model: PreTrainedModel, folder: Path) -> None:
    """Writes a model that has no original checkpoint, with `save_pretrained`."""
    settings = getattr(model, "generation_config", None)
    if settings is not None:  # transformers refuses to save the settings of many checkpoints.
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
    blocks_of: BlocksOf,
    progress: Progress,
) -> None:
    """Writes the weights into the same files as in the original checkpoint.

    It goes through the tensors twice, because a file's header comes first and a tensor's dtype
    depends on its values. For a changed tensor, the first block is enough to choose the dtype.
    """
    stored = origin.tensors
    names = TensorNames(model, stored)
    # The tensors that the model does not load are copied unchanged, except for 4-bit scales.
    copied = {
        name for name in names.unused if not is_part_of(name.rpartition(".")[0], origin.packed)
    }
    if origin.has_base:  # No adapter changes a lookup table, so its parts need not be joined.
        copied |= names.parts_of(table.weight for table in lookup_tables(model).values())
    floats = Counter(FLOATS[each.dtype] for each in stored.values() if each.dtype in FLOATS)
    commonest_dtype = max(floats, key=floats.__getitem__, default=dtype)

    def values() -> Iterator[tuple[str, Value]]:
        yield from (each for each in names.values(blocks_of, copied) if each[0] not in copied)
        yield from ((name, Value.of(origin.tensor(name))) for name in sorted(copied))

    layout: dict[str, Tensor] = {}
    for name, value in values():
        stored_dtype = FLOATS.get(stored[name].dtype) if name in stored else None
        if stored_dtype is commonest_dtype and commonest_dtype.itemsize > dtype.itemsize:
            stored_dtype = None  # The export is meant to be smaller than the checkpoint.
        export_dtype = _export_dtype(value, stored_dtype, dtype)
        layout[name] = torch.empty(value.shape, dtype=export_dtype, device="meta")
    total_bytes = sum(each.nbytes for each in layout.values())
    written_bytes = 0
    progress(written_bytes, total_bytes)
    origin.write_files(folder)
    last_file = max(each.file for each in stored.values())
    places = {name: stored[name].file if name in stored else last_file for name in layout}
    offsets: dict[str, int] = {}
    for file in set(places.values()):
        file_layout = {name: tensor for name, tensor in layout.items() if places[name] == file}
        offsets |= _write_header(folder / file, file_layout)
    for name, value in values():
        with (folder / places[name]).open("r+b") as shard:
            shard.seek(offsets[name])
            for block in value.blocks():
                flat = block.to(layout[name].dtype).contiguous().view(-1)
                written_bytes += shard.write(flat.view(torch.uint8).numpy().data)
                progress(written_bytes, total_bytes)
    _write_index(folder, places, total_bytes)


def _write_index(folder: Path, places: dict[str, str], total_bytes: int) -> None:
    """Records which file holds each tensor. A model in a single file needs no index."""
    if set(places.values()) == {WEIGHTS_FILE}:
        (folder / INDEX_FILE).unlink(missing_ok=True)
        return
    with editing(folder / INDEX_FILE) as index:
        index["metadata"] = index.get("metadata", {}) | {"total_size": total_bytes}
        index["weight_map"] = places


def _write_header(path: Path, layout: Mapping[str, Tensor]) -> dict[str, int]:
    """Writes the header of a safetensors file, and returns the offset of each tensor in the file.

    The library can only write whole files. It is used here for the names of the dtypes, and for an
    order that keeps the tensors aligned.
    """
    empty = {name: torch.empty(0, dtype=each.dtype) for name, each in layout.items()}
    # A file has the header's length in 8 bytes, the header as JSON, and then the data.
    header = json.loads(save(empty, {"format": "pt"})[8:])
    starts = {}
    end = 0
    for name in (name for name in header if name in layout):
        starts[name] = end
        end += layout[name].nbytes
        header[name] |= {"shape": layout[name].shape, "data_offsets": (starts[name], end)}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(len(text).to_bytes(8, "little") + text)
    return {name: 8 + len(text) + start for name, start in starts.items()}


def _export_dtype(value: Value, stored: torch.dtype | None, dtype: torch.dtype) -> torch.dtype:
    """Returns the dtype in which to store a tensor.

    That is the checkpoint's dtype, `stored`, if it loses nothing, so that an unchanged tensor keeps
    its bytes. Otherwise it is the export's `dtype`. Integer tensors keep their own.
    """
    for block in value.blocks():
        if block.dtype == stored or block.dtype not in FLOATS.values():
            return block.dtype
        if stored in (None, dtype) or not torch.equal(block.to(stored).to(block.dtype), block):
            return dtype
    return stored or dtype


def _has_own_head(model: PreTrainedModel) -> bool:
    head = model.get_output_embeddings()
    return head is not None and head.weight is not model.get_input_embeddings().weight


def _says_tied(config: dict[str, object], model: PreTrainedModel) -> bool:
    """Returns whether the config, or else its class's default, ties the head to the embeddings."""
    text = config.get("text_config")
    tables = (config, text if isinstance(text, dict) else {})
    said = [table["tie_word_embeddings"] for table in tables if "tie_word_embeddings" in table]
    if said:
        return any(said)
    return bool(getattr(type(model.config), "tie_word_embeddings", False))


def _stored_base(spec: RunSpec, files: RunFiles) -> tuple[torch.nn.Module, BlocksOf]:
    """Returns a skeleton of the base model, and a function that reads its tensors from the
    files."""
    assert spec.adapter
    model = load_skeleton(str(files.base), lambda _: None, spec.genesis)
    origin = Origin(spec, files)
    names = TensorNames(model, origin.tensors)
    head = model.get_output_embeddings()
    transposed = {each.weight for each in model.modules() if isinstance(each, Conv1D)}
    stored_head = head.weight
    if adapts_an_end(model, spec.adapter):  # The adapter would untie the head by copying it.
        head.weight = torch.nn.Parameter(stored_head.detach())

    def read(tensor: Tensor, name: str) -> Iterator[Tensor]:
        stored = origin.tensors[name]
        if name in origin.packed:  # bitsandbytes keeps a Conv1D as a Linear
            yield origin.tensor(name).T if tensor in transposed else origin.tensor(name)
        elif tensor.ndim == 2 and len(tensor) > BLOCK_ROWS and stored.dtype in FLOATS:
            yield from _read_rows(files.base / stored.file, name)
        else:
            yield origin.tensor(name)

    def blocks_of(tensor: Tensor) -> Iterator[Tensor]:
        loaded_into = stored_head if tensor is head.weight else tensor
        return names.load(loaded_into, partial(read, tensor))

    return model, blocks_of


def _read_rows(path: Path, name: str) -> Iterator[Tensor]:
    """Yields a tensor from a safetensors file in blocks of rows.

    The file is read directly, because for a slice the library would read the whole tensor or map
    the whole file.
    """
    with path.open("rb") as file:
        header_bytes = int.from_bytes(file.read(8), "little")
        entry = json.loads(file.read(header_bytes))[name]
        file.seek(file.tell() + entry["data_offsets"][0])
        num_rows, *rest = entry["shape"]
        for start in range(0, num_rows, BLOCK_ROWS):
            shape = (min(BLOCK_ROWS, num_rows - start), *rest)
            block = torch.empty(shape, dtype=FLOATS[entry["dtype"]])
            read_bytes = file.readinto(block.view(torch.uint8).numpy().data)
            if read_bytes < block.nbytes:
                raise OSError(f"{path} was cut short")
            yield block
