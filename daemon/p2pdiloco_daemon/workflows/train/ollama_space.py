"""Checks before the training that the disks have room for all that `train --ollama` writes."""

import os
from collections import Counter
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_fit import num_parameters
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.disk_space import advice_for_space, free_disk_bytes

_CHECKPOINT_VALUE_BYTES = 4
"""A checkpoint has float32, except in the tensors that the training has left as they were."""

_STORES = ("/usr/share/ollama/.ollama/models", "~/.ollama/models")
"""Where Ollama keeps its models by default: as a service on Linux, and when a user starts it."""


def require_space(spec: RunSpec, place: Path, file_bytes: int, *, uses_converter: bool) -> None:
    """Raises UserError unless the checkpoint, the GGUF file and Ollama's copy of it have room.

    `place` is the folder in which the exports are written, and need not exist yet.
    """
    checkpoint_bytes = _CHECKPOINT_VALUE_BYTES * num_parameters(spec)
    kept_bytes = checkpoint_bytes + file_bytes
    # Such a file is made from a second checkpoint, which is removed before Ollama's import.
    temporary_bytes = checkpoint_bytes if uses_converter or not spec.adapter else 0
    try:
        store = _store()
        after_import = Counter({_disk_of(place): kept_bytes})
        if store:
            after_import[_disk_of(store)] += file_bytes
        needed_bytes = max(kept_bytes + temporary_bytes, after_import[_disk_of(place)])
        _require_free(place, needed_bytes, ", or name another place with --out")
        if store:
            _require_free(store, file_bytes, ", or remove a model from Ollama")
    except OSError as error:
        raise UserError(f"--ollama cannot tell how much disk space is free: {error}") from error


def _require_free(folder: Path, needed_bytes: int, other_remedy: str) -> None:
    free_bytes = free_disk_bytes(folder)
    if free_bytes < needed_bytes:
        raise UserError(
            f"--ollama needs up to {decimal(needed_bytes)} on the disk of {folder}, and "
            f"{decimal(free_bytes)} are free; {advice_for_space()}{other_remedy}"
        )


def _store() -> Path | None:
    """Returns the folder of Ollama's models, or None if it is not where it can be expected."""
    named = os.environ.get("OLLAMA_MODELS")
    folders = map(os.path.expanduser, [named] if named else _STORES)
    return next((Path(folder) for folder in folders if os.path.isdir(folder)), None)


def _disk_of(path: Path) -> int:
    return next(each for each in (path, *path.absolute().parents) if each.exists()).stat().st_dev
