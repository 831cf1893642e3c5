"""Keeps the files of a run's original checkpoint, so that any member can export them.

A run trains only the tensors that its model loads, whereas an export should look like the
checkpoint that the run began with. On the owner's machine, `keep_origin` therefore adds the rest to
the run's files, which members download. An export reads them with `Origin`.

`model/origin.zip` holds the model's own files beside the weights, which `files/model_files.py`
lists, and a list of the checkpoint's tensors. `model/unused.safetensors` holds
the tensors that the model does not load, unless the run carries the whole checkpoint as the base of
an adapter.
"""

import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile, ZipInfo

import torch
from huggingface_hub import HfApi, hf_hub_download
from huggingface_hub.errors import HTTPError  # type: ignore[attr-defined]
from pydantic import BaseModel, Field, ValidationError
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor
from transformers import PreTrainedModel

from p2pdiloco.data.cells import abridged
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.export.tensor_names import TensorNames
from p2pdiloco.files.model_files import (
    is_model_file,
    is_tokenizer_file,
    model_files,
    without_local_paths,
)
from p2pdiloco.models.checkpoint import checkpoint_folder, weight_files
from p2pdiloco.models.frozen_base.four_bit import unpacked
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed

ARCHIVE_FILE = "origin.zip"
UNUSED_FILE = "unused.safetensors"
FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}

FILES_BYTES_MAX = 128 << 20
"""The limit for all small files together. The largest tokenizers take 40 MB."""

STRAYS_CHARACTERS_MAX = 200
"""The longest list of the files that stay in a model's folder, which fills two or three lines."""

_NOT_MISSED = re.compile(r"\..*|.*\.(safetensors|bin|pth?|gguf|toml)|system_message\.txt")
"""The files whose absence from an export surprises nobody, so that the owner is not told of it."""
_CONTENTS = ".origin.json"
"""The archive's entry that holds the `_Contents`."""


class StoredTensor(BaseModel, frozen=True):
    file: str = Field(pattern=r"^[^/\\]+\.safetensors$")
    dtype: str
    """The dtype as safetensors spells it."""


class _Contents(BaseModel, frozen=True):
    repository: str | None = None
    tensors: dict[str, StoredTensor] = {}


class Origin:
    """The original checkpoint, as far as a peer has it.

    A model that is trained from scratch has none.
    """

    def __init__(self, spec: RunSpec, files: RunFiles) -> None:
        self._files = files
        self._archive = files.model / ARCHIVE_FILE
        self._has_archive = bool(listed(spec, f"model/{ARCHIVE_FILE}"))
        self.has_base = bool(listed(spec, "base/"))
        """Whether the peer has the checkpoint's weights, as the frozen base of an adapter."""
        contents = self._contents()
        assert spec.genesis
        hub = spec.genesis.manifest.hub
        self.repository = hub.repository if hub else contents.repository
        """The checkpoint's name on the hub, if it came from there."""
        self.tensors = stored_tensors(files.base) if self.has_base else contents.tensors
        # bitsandbytes stores a tensor `NAME.quant_state.*` beside each 4-bit weight.
        states = (name.partition(".quant_state.") for name in self.tensors)
        self.packed = {name for name, is_state, _ in states if is_state}
        """The names of the 4-bit weights. The name of each scale begins with that of its weight."""

    def write_files(self, folder: Path, but: Collection[str] = ()) -> None:
        """Writes the model's own files without local paths, except those named in `but`."""
        if self._has_archive:
            with ZipFile(self._archive) as archive:
                for name in filter(is_model_file, archive.namelist()):
                    if name not in but:
                        (folder / name).parent.mkdir(parents=True, exist_ok=True)
                        (folder / name).write_bytes(without_local_paths(name, archive.read(name)))

    def text_of(self, name: str) -> str | None:
        """Returns the text of one of the checkpoint's small files, or None."""
        if not self._has_archive:
            return None
        with ZipFile(self._archive) as archive:
            is_there = name in archive.namelist()
            return archive.read(name).decode(errors="replace") if is_there else None

    def tensor(self, name: str) -> Tensor:
        """Reads a tensor of the base, or one that the model does not load, and unpacks it."""
        path = self._files.base / self.tensors[name].file
        if not self.has_base:
            path = self._files.model / UNUSED_FILE
        if name not in self.packed:
            return _read(path, name)
        parts = {}
        for part in self.tensors:
            if part == name:
                parts[part] = _read(path, part)
            elif part.startswith(f"{name}."):
                parts[part] = self.tensor(part)
        return unpacked(parts)[name]

    def _contents(self) -> _Contents:
        if not self._has_archive:
            return _Contents()
        try:
            with ZipFile(self._archive) as archive:
                if sum(entry.file_size for entry in archive.infolist()) > 2 * FILES_BYTES_MAX:
                    raise BadZipFile("it unpacks to more than a run may carry")
                return _Contents.model_validate_json(archive.read(_CONTENTS))
        except (BadZipFile, KeyError, ValidationError) as error:
            raise UserError(
                f"{self._archive} cannot be read: {one_line(error)}; tell the run's owner"
            ) from error


def keep_origin(
    source: str,
    files: RunFiles,
    model: PreTrainedModel | None,
    warn: Callable[[str], None],
    *,
    with_tokenizer: bool = True,
) -> None:
    """Writes the files that `Origin` reads, on the owner's machine, once `source` is loaded.

    `source` is a folder or a name on the hub. Without `model`, the run keeps nothing of the
    weights. `with_tokenizer` is False if the run uses another tokenizer than the checkpoint's.
    """
    folder = checkpoint_folder(source)
    is_on_hub = not Path(source).expanduser().is_dir()
    if is_on_hub:
        # In the hub's cache, a checkpoint's folder is named after its revision.
        _download_small_files(source, folder.name, warn)
    paths = model_files(folder)
    if not is_on_hub:
        _tell_of_strays(folder, paths, warn)
    if not with_tokenizer:
        paths = {name: path for name, path in paths.items() if not is_tokenizer_file(name)}
    tensors = stored_tensors(folder) if model is not None else {}
    contents = _Contents(repository=source if is_on_hub else None, tensors=tensors)
    files.model.mkdir(parents=True, exist_ok=True)
    with ZipFile(files.model / ARCHIVE_FILE, "w") as archive:
        # A bare ZipInfo has a fixed date, so the archive does not depend on when it is written.
        archive.writestr(ZipInfo(_CONTENTS), contents.model_dump_json(), ZIP_DEFLATED)
        for name, path in _within_limit(paths, warn).items():
            archive.writestr(ZipInfo(name), path.read_bytes(), ZIP_DEFLATED)
    unused = TensorNames(model, tensors).unused if model is not None else []
    if unused:
        values = {name: _read(folder / tensors[name].file, name) for name in unused}
        save_file(values, files.model / UNUSED_FILE)


def stored_tensors(folder: Path) -> dict[str, StoredTensor]:
    """Returns the location and form of each tensor in a checkpoint."""
    tensors = {}
    for name in weight_files(folder):
        if not name.endswith(".safetensors"):
            continue
        with safe_open(folder / name, "pt", backend="pread") as file:
            for key in file.offset_keys():
                dtype = file.get_slice(key).get_dtype()
                tensors[key] = StoredTensor(file=Path(name).name, dtype=dtype)
    return tensors


def _read(path: Path, name: str) -> Tensor:
    with safe_open(path, "pt", backend="pread") as file:
        tensor: Tensor = file.get_tensor(name)
        return tensor


def _download_small_files(repository: str, revision: str, warn: Callable[[str], None]) -> None:
    """Downloads the files that transformers skips, such as the licence and processor settings.

    Warns if the model is gated or private.
    """
    try:
        info = HfApi().model_info(repository, revision=revision)
        if info.gated or info.private:
            warn(
                f"{repository} is {'gated' if info.gated else 'private'} on the hub, but the run "
                "hands it to every member, also to those without access; make sure that its "
                "licence allows that, and ask members to get access and to set HF_TOKEN"
            )
        for entry in info.siblings or ():
            if is_model_file(entry.rfilename):
                hf_hub_download(repository, entry.rfilename, revision=revision)
    except (OSError, HTTPError) as error:
        warn(
            f"the hub did not give all files of {repository} ({one_line(error)}); exports will "
            "have those that this machine has, perhaps without the licence"
        )


def _tell_of_strays(folder: Path, own: Collection[str], warn: Callable[[str], None]) -> None:
    files = sorted(path.name for path in folder.iterdir() if path.is_file())
    strays = [name for name in files if name not in own and not _NOT_MISSED.fullmatch(name)]
    if strays:
        warn(
            "members and exports get only the model's own files, so these stay in its folder: "
            f"{abridged(escaped(', '.join(strays)), STRAYS_CHARACTERS_MAX)}"
        )


def _within_limit(paths: Mapping[str, Path], warn: Callable[[str], None]) -> dict[str, Path]:
    """Returns the files that fit `FILES_BYTES_MAX`, preferring the small ones."""
    sizes = {name: path.stat().st_size for name, path in paths.items()}
    kept = {}
    total_bytes = 0
    for name in sorted(paths, key=lambda name: (sizes[name], name)):
        total_bytes += sizes[name]
        if total_bytes <= FILES_BYTES_MAX:
            kept[name] = paths[name]
        else:
            warn(f"{name} of the checkpoint is too large to carry; copy it into exports yourself")
    return kept
