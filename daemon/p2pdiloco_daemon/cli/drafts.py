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

from p2pdiloco.data.image_folders import LAYOUT, look_like_images
from p2pdiloco.errors import UserError
from p2pdiloco.recipes import RL_KEYS, SEQUENCE_LENGTH, fine_tuning, for_images, for_rl
from p2pdiloco.spec import VISION_PRESETS, AdapterSpec, DataSpec, ModelSpec, Preset, RunSpec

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


def vision_draft(
    name: str,
    model: str | None,
    preset: Preset | None,
    data: DataSpec,
    adapter: AdapterSpec | None,
    base: Path | None,
) -> RunSpec:
    """A draft that classifies images, with the pretrained `model` or else a new one."""
    if not (data.paths or data.dataset):
        sample = ", as a sample that fixes the classes" if data.source == "own" else ""
        raise UserError(f"the task vision needs --data{sample}: a folder that has {LAYOUT}")
    if model is not None:
        return for_images(pretrained_draft(name, model, data, adapter, base))
    if preset and preset not in VISION_PRESETS:
        raise UserError(
            f"--preset {preset} is a language model; for images choose "
            f"{' or '.join(VISION_PRESETS)}"
        )
    new = ModelSpec(preset=preset or VISION_PRESETS[0])
    return RunSpec(name=name, task="vision", model=new, data=data)


def rl_draft(pretrained: RunSpec, code: str, prompts: str | None, base: Path | None) -> RunSpec:
    """Turns a draft of `pretrained_draft` into one that learns from the rewards in `code`."""
    files = {"code": code} | ({"prompts": prompts} if prompts is not None else {})
    for key, name in files.items():
        if not os.path.exists(os.path.expanduser(name)):
            raise UserError(f"--{key} {name}: no such file")
    keys = {key: _seen_from(base, name) for key, name in files.items()}
    answer_tokens = min(RL_KEYS["answer_tokens_max"], pretrained.data.sequence_length // 2)
    return for_rl(pretrained, **keys, answer_tokens_max=answer_tokens)


def suggests_vision(paths: Sequence[str], model: str | None, preset: Preset | None) -> bool:
    """Whether the preset, the model's folder or the data is for images. No hub is asked."""
    if preset:
        return preset in VISION_PRESETS
    match _config_in(Path(os.path.expanduser(model))) if model else None:
        case {"architectures": [str(name), *_]} if "ForImageClassification" in name:
            return True
    return look_like_images(paths, Path())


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
    match _config_in(folder):
        case {"max_position_embeddings": int(positions)} | {"n_positions": int(positions)}:
            return min(SEQUENCE_LENGTH, positions)
    return SEQUENCE_LENGTH


def _config_in(folder: Path) -> object:
    with suppress(OSError, ValueError):
        return json.loads((folder / "config.json").read_bytes())
    return None
