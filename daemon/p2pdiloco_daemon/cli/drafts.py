"""Builds a draft from the options `--model` and `--data`.

`base` is the folder of the spec file: relative paths are rewritten to start there, and without one
they become absolute.
"""

import glob
import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import SEQUENCE_LENGTH, fine_tuning
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec

_HUB_URL = re.compile(r"^(https?://(huggingface|hf)\.co/|hf://)(datasets/)?|(/tree/main)?/?$")
_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_FILE_ENDING = re.compile(r"\.[A-Za-z]\w{1,6}$")


def pretrained_draft(
    name: str, model: str, data: DataSpec, adapter: AdapterSpec | None, base: Path | None
) -> RunSpec:
    """A draft that fine-tunes `model`, a folder or a name on the hub."""
    folder = os.path.expanduser(model)
    if os.path.isdir(folder):
        return fine_tuning(name, _seen_from(base, model), data, adapter, _length_for(Path(folder)))
    if os.path.exists(folder) or (hub_name := _hub_name(model)) is None:
        raise UserError(
            f"--model {model}: expected a folder with config.json, or a name on the hub"
        )
    return fine_tuning(name, hub_name, data, adapter)


def data_of(names: Sequence[str], base: Path | None, *, is_own: bool = False) -> DataSpec:
    """Files where they exist; else a single name of the form owner/name is a dataset on the hub."""
    missing = [name for name in names if not _exists(name)]
    if missing:
        dataset = _hub_name(missing[0]) or ""
        if len(names) == 1 and not is_own and "/" in dataset and not _FILE_ENDING.search(dataset):
            return DataSpec(source="datasets", dataset=dataset)
        raise UserError(f"--data {missing[0]}: no such file or folder")
    paths = tuple(_seen_from(base, name) for name in names)
    return DataSpec(source="own" if is_own else "files" if paths else "kjv", paths=paths)


def _exists(pattern: str) -> bool:
    expanded = os.path.expanduser(pattern)
    return os.path.exists(expanded) or any(glob.iglob(expanded, recursive=True))


def _hub_name(text: str) -> str | None:
    """Extracts a hub name from the name itself or the URL of its page."""
    name = _HUB_URL.sub("", text.strip())
    return name if _HUB_NAME.fullmatch(name) else None


def _seen_from(base: Path | None, name: str) -> str:
    if any("\ud800" <= character <= "\udfff" for character in name):
        raise UserError(f"the path {name!r} is not UTF-8, which a spec must be; rename it")
    if name.startswith(("/", "~")):
        return name
    return os.path.relpath(name, os.path.realpath(base)) if base else os.path.abspath(name)


def _length_for(folder: Path) -> int:
    """Caps the sequence length at the model's limit. `check` reports an invalid config."""
    with suppress(OSError, ValueError):
        match json.loads((folder / "config.json").read_bytes()):
            case {"max_position_embeddings": int(positions)} | {"n_positions": int(positions)}:
                return min(SEQUENCE_LENGTH, positions)
    return SEQUENCE_LENGTH
