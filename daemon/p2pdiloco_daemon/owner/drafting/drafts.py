"""Builds the first draft of a run from the options `--model` and `--data`.

Throughout this module, `base` is the folder of the spec file. Relative paths are rewritten to start
from that folder, or made absolute if `base` is None.
"""

import glob
import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from p2pdiloco.data.classification.folders import LAYOUT, look_like_images
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.gguf_names import IS_GGUF, has_only_gguf, hint_for_missing, objection_to_name
from p2pdiloco.recipes.drafts import (
    fine_tuning,
    for_images,
    for_rl,
    new_model,
    sequence_length_for,
    with_rl_rate,
)
from p2pdiloco.recipes.inner import width_in
from p2pdiloco.spec import VISION_PRESETS, AdapterSpec, DataSpec, Preset, RunSpec
from p2pdiloco_daemon.system.import_failures import import_failure
from p2pdiloco_daemon.system.libraries import quiet_libraries

LISTING_TIMEOUT_S = 5.0
"""How long a draft waits for the hub's list of a model's files, without which it can be made."""

_HUB_URL = re.compile(r"^((https?://)?(huggingface|hf)\.co/|hf://)(datasets/)?|(/tree/main)?/?$")
"""Matches the parts of a hub page's URL that come before and after the name."""
_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_FILE_ENDING = re.compile(r"\.[A-Za-z]\w{1,6}$")


def pretrained_draft(
    name: str, model: str, data: DataSpec, adapter: AdapterSpec | None, base: Path | None
) -> RunSpec:
    """Returns a draft that fine-tunes `model`, which is a folder or a name on the hub."""
    checkpoint = checkpoint_of(model, base)
    config = _config_to_train(model, checkpoint)
    length = sequence_length_for(config)
    return fine_tuning(name, checkpoint, data, adapter, length, width_in(config))


def _config_to_train(model: str, checkpoint: str) -> Mapping[str, object]:
    """Returns the model's config, or {} if it cannot be read. Raises UserError for GGUF.

    The learning rate depends on the model's width, so this warns if the width cannot be found.
    """
    _refuse_gguf(model, checkpoint)
    folder = Path(os.path.expanduser(model))
    hint = None
    try:
        path = folder / "config.json" if folder.is_dir() else _fetch(checkpoint)
        config = _read_config(path)
        if "text_config" in config and width_in(config) is None:  # It omits its defaults.
            config = _whole_config(str(path.parent))
        problem = "names no width"
    except Exception as error:  # whichever HTTP library the hub client uses
        if import_failure(error):
            raise
        config = {}
        problem = f"cannot be read ({one_line(error)})"
        hint = None if folder.is_dir() else hint_for_missing(checkpoint)
    if width_in(config) is None:
        print(
            f"warning: config.json of {model} {problem}, so inner.learning_rate is that of a "
            "small model; lower it for a large one",
            file=sys.stderr,
        )
    if hint:
        print(hint, file=sys.stderr)
    return config


def require_config(model: str) -> None:
    """Raises the error that the check would give if the model's config cannot be read."""
    if not config_of(model):
        checkpoint = checkpoint_of(model, None)
        _refuse_gguf(model, checkpoint)
        _whole_config(os.path.expanduser(checkpoint))


def _whole_config(source: str) -> Mapping[str, object]:
    """Returns the config as transformers completes it. Raises UserError."""
    quiet_libraries()
    from p2pdiloco.models.checkpoint import read_config  # imported late: torch takes seconds

    return dict(read_config(source).to_dict())


def _refuse_gguf(model: str, checkpoint: str) -> None:
    folder = Path(os.path.expanduser(model))
    if has_only_gguf(_files_in(folder) if folder.is_dir() else _files_on_hub(checkpoint)):
        raise UserError(f"--model {model} {IS_GGUF}")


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


def vision_draft(
    name: str,
    model: str | None,
    preset: Preset | None,
    data: DataSpec,
    adapter: AdapterSpec | None,
    base: Path | None,
) -> RunSpec:
    """Returns a draft that classifies images, with the pretrained `model` or else a new one."""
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
    return new_model(name, preset, data, "vision")


def rl_draft(
    name: str,
    model: str,
    adapter: AdapterSpec | None,
    code: str,
    prompts: str | None,
    base: Path | None,
) -> RunSpec:
    """Returns a draft in which `model` learns from the rewards in `code`."""
    checkpoint = checkpoint_of(model, base)
    files = {"code": code}
    if prompts is not None:
        files["prompts"] = prompts
    for key, path in files.items():
        if not os.path.exists(os.path.expanduser(path)):
            raise UserError(f"--{key} {path}: no such file")
    keys = {key: seen_from(base, path) for key, path in files.items()}
    config = _config_to_train(model, checkpoint)
    pretrained = fine_tuning(name, checkpoint, DataSpec(), adapter, sequence_length_for(config))
    return with_rl_rate(for_rl(pretrained, **keys), width_in(config))


def config_of(model: str) -> Mapping[str, object]:
    """Returns the config of a folder or of a model on the hub, or {} if it cannot be read."""
    if os.path.exists(os.path.expanduser(model)):
        return _config_in(model)
    with suppress(Exception):  # `pretrained_draft` reports whatever the hub client raises.
        return _read_config(_fetch(checkpoint_of(model, None)))
    return {}


def suggests_vision(paths: Sequence[str], model: str | None, preset: Preset | None) -> bool:
    """Returns whether the preset, the model's folder or the data suggests classifying images.

    The hub is not asked.
    """
    if preset:
        return preset in VISION_PRESETS
    config = _config_in(model) if model else None
    match config:
        case {"architectures": [str(name), *_]} if "ForImageClassification" in name:
            return True
    return look_like_images(paths, Path())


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


def _config_in(folder: str) -> Mapping[str, object]:
    """Returns the folder's config, or {} if that is missing or invalid."""
    with suppress(OSError, ValueError):
        return _read_config(Path(os.path.expanduser(folder), "config.json"))
    return {}


def _files_in(folder: Path) -> list[str]:
    return [path.name for path in folder.glob("*")]


def _files_on_hub(hub_name: str) -> list[str]:
    """Returns the names of a model's files, or none if the hub does not tell them."""
    from huggingface_hub import model_info  # imported late: most commands do without

    with suppress(Exception):  # whichever HTTP library the hub client uses
        files = model_info(hub_name, timeout=LISTING_TIMEOUT_S).siblings
        return [file.rfilename for file in files or ()]
    return []


def _read_config(path: Path) -> Mapping[str, object]:
    config = json.loads(path.read_bytes())
    if not isinstance(config, dict):
        raise ValueError("it is no JSON object")
    return config


def _fetch(hub_name: str) -> Path:
    """Returns the path of the model's config.json in the hub's cache, after fetching it if needed.

    A cached file is also found without a network.
    """
    from huggingface_hub import hf_hub_download  # imported late: most commands do without

    return Path(hf_hub_download(hub_name, "config.json"))
