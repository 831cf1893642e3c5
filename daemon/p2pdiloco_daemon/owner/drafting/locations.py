"""Turns the values of `--model`, `--data` and the like into the paths and hub names of a spec.

Throughout this module, `base` is the folder of the spec file. Relative paths are rewritten to start
from that folder, or made absolute if `base` is None.
"""

import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.models.gguf_names import objection_to_name
from p2pdiloco.spec import DataSpec

_HUB_URL = re.compile(r"^((https?://)?(huggingface|hf)\.co/|hf://)(datasets/)?|(/tree/main)?/?$")
"""Matches the parts of a hub page's URL that come before and after the name."""
_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_FILE_ENDING = re.compile(r"\.[A-Za-z]\w{1,6}$")


def checkpoint_of(model: str, base: Path | None) -> str:
    """Returns the spec's `model.checkpoint` for `--model`: a folder's path or a name on the hub."""
    folder = os.path.expanduser(model)
    if os.path.isdir(folder):
        return seen_from(base, model)
    if model.endswith(".gguf"):
        raise UserError(
            f"--model {model}: GGUF cannot be trained; name the checkpoint that it was made from"
        )
    objection = objection_to_name(model)
    if objection:
        raise UserError(f"--model {model} {objection}")
    hub_name = hub_name_in(model)
    if os.path.exists(folder) or hub_name is None:
        raise UserError(
            f"--model {model}: expected a folder with config.json, or a name on the hub"
        )
    return hub_name


def data_of(names: Sequence[str], base: Path | None, *, is_own: bool = False) -> DataSpec:
    """Returns the spec's table [data] for the values of `--data`.

    A single value of the form owner/name is taken for a dataset on the hub, unless such a file
    exists.
    """
    missing = [name for name in names if not _exists(name)]
    if missing:
        dataset = hub_name_in(missing[0]) or ""
        if len(names) == 1 and not is_own and "/" in dataset and not _FILE_ENDING.search(dataset):
            return DataSpec(source="datasets", dataset=dataset)
        raise UserError(f"--data {missing[0]}: no such file or folder")
    paths = tuple(seen_from(base, name) for name in names)
    if is_own:
        return DataSpec(source="own", paths=paths)
    return DataSpec(source="files" if paths else "kjv", paths=paths)


def eval_paths_of(names: Sequence[str], base: Path | None) -> tuple[str, ...]:
    """Returns the value of data.eval_paths."""
    missing = [name for name in names if not _exists(name)]
    if missing:
        raise UserError(
            f"--eval-data {missing[0]}: no such file or folder; it takes files on this machine"
        )
    return tuple(seen_from(base, name) for name in names)


def rl_files_of(code: str | None, prompts: str | None, base: Path) -> dict[str, str]:
    """Returns the values of rl.code and rl.prompts, by key, as far as they are given."""
    files = {key: path for key, path in (("code", code), ("prompts", prompts)) if path is not None}
    for key, path in files.items():
        if not os.path.exists(os.path.expanduser(path)):
            raise UserError(f"--{key} {path}: no such file")
    return {key: seen_from(base, path) for key, path in files.items()}


def _exists(pattern: str) -> bool:
    expanded = os.path.expanduser(pattern)
    return os.path.exists(expanded) or any(glob.iglob(expanded, recursive=True))


def hub_name_in(text: str) -> str | None:
    """Returns the hub name in `text`, which is a name or the URL of its page, or else None."""
    name = _HUB_URL.sub("", text.strip())
    return name if _HUB_NAME.fullmatch(name) else None


def seen_from(base: Path | None, name: str) -> str:
    """Rewrites a relative path to start from `base`. Raises UserError if it is not UTF-8."""
    if any("\ud800" <= character <= "\udfff" for character in name):
        raise UserError(f"the path {name!r} is not UTF-8, which a spec must be; rename it")
    if name.startswith(("/", "~")):
        return name
    return os.path.relpath(name, os.path.realpath(base)) if base else os.path.abspath(name)
