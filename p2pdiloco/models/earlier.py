"""Finds the result of an earlier training: a checkpoint in a tool's folders, or a PEFT adapter.

It imports no torch, and reads only settings and the names of tensors.
"""

import json
import math
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import AdapterSpec

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
BASE_FOLDER = "base"
"""The folder in which an exported adapter carries a base that is not on the hub."""

_VOCABULARIES = ("tokenizer.json", "vocab*", "*.model", "*.tiktoken", "tekken.json")
_LORA_MATRIX = re.compile(r".*?([^.]+)(\.base_layer)*\.lora_([AB]\.weight|embedding_[AB])")
_KEEPS_THE_BASE = (True, False, "gaussian", "eva", "orthogonal")
"""The values of `init_lora_weights` that leave the base as it is. With others, such as PiSSA, peft
changes the base on loading."""
_VARIANTS = ("use_dora", "rank_pattern", "layer_replication", "alora_invocation_tokens")


def model_below(folder: Path) -> Path | None:
    """Finds the model in a subfolder, or returns None if `folder` itself has one or none is found.

    That model is a trainer's best checkpoint, or else its last, or the current snapshot in the
    hub's cache.
    """
    if _has_model(folder):
        return None
    return _best_checkpoint(folder) or _current_snapshot(folder)


def has_tokenizer(folder: Path) -> bool:
    """Returns whether a model's folder has a vocabulary, in any format."""
    return any(any(folder.glob(pattern)) for pattern in _VOCABULARIES)


def adapter_folder(source: str) -> Path:
    """Returns the folder of an adapter, which is downloaded if `source` is a name on the hub."""
    folder = Path(os.path.expanduser(source))
    if not folder.is_dir():
        from huggingface_hub import snapshot_download  # imported late: most commands do without

        try:
            wanted = [ADAPTER_CONFIG, ADAPTER_WEIGHTS, "tokenizer*"]
            folder = Path(snapshot_download(source, allow_patterns=wanted))
        except Exception as error:  # whichever HTTP library the hub client uses
            raise UserError(
                f"the adapter {source} is not a folder, and cannot be downloaded from the hub: "
                f"{one_line(error)}"
            ) from error
    if not (folder / ADAPTER_WEIGHTS).is_file():
        raise UserError(
            f"the adapter {source} has no {ADAPTER_WEIGHTS}. An adapter_model.bin is pickled, "
            "which can run code; if you trust it, load it with peft and save_pretrained it"
        )
    return folder


def adapter_config(folder: Path) -> dict[str, Any]:
    """Returns the adapter's settings. Raises UserError."""
    try:
        return dict(json.loads((folder / ADAPTER_CONFIG).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise UserError(f"{folder / ADAPTER_CONFIG} cannot be read: {one_line(error)}") from error


def base_of(folder: Path) -> str:
    """Returns an adapter's base: the copy that it carries, the folder that it names, or a hub name.

    A relative path may start at the working directory, at `folder`, or at any parent of `folder`.
    """
    name = str(adapter_config(folder).get("base_model_name_or_path") or "")
    roots = [Path(), folder, *Path(os.path.abspath(folder)).parents] if name else []
    named_folders = [root / os.path.expanduser(name) for root in roots]
    for path in (folder / BASE_FOLDER, *named_folders):
        if os.path.isfile(path / "config.json"):
            return str(path)
    if not re.fullmatch(r"\w[\w.-]*(/\w[\w.-]*)?", name):
        raise UserError(
            f"the adapter in {folder} needs its base {name!r:.200}, which is not on this machine; "
            f"set base_model_name_or_path in its {ADAPTER_CONFIG} to the base's folder or its "
            "name on the hub"
        )
    return name


def as_lora(folder: Path) -> AdapterSpec | None:
    """Returns the table [adapter] of a run that can continue training this adapter.

    Returns None unless the adapter is plain LoRA of one rank. DoRA and adapters with a fully
    trained head are not.
    """
    config = adapter_config(folder)
    matrices = [_LORA_MATRIX.fullmatch(name) for name in tensor_names(folder)]
    is_lora = config.get("peft_type") == "LORA" and not any(map(config.get, _VARIANTS))
    keeps_the_base = config.get("init_lora_weights", True) in _KEEPS_THE_BASE
    if not (is_lora and keeps_the_base and all(matrices)):
        return None
    try:
        rank = config["r"]
        alpha_factor = math.sqrt(rank) if config.get("use_rslora") else 1.0
        alpha = config["lora_alpha"] * alpha_factor
        targets = sorted({each[1] for each in matrices if each})
        return AdapterSpec(rank=rank, alpha=alpha, targets=tuple(targets))
    except (KeyError, TypeError, ValueError) as error:
        raise UserError(f"{folder / ADAPTER_CONFIG} has no valid r and lora_alpha") from error


def tensor_names(folder: Path) -> list[str]:
    """Lists the adapter's tensors. Raises UserError."""
    try:
        with safe_open(folder / ADAPTER_WEIGHTS, "numpy") as file:
            return list(file.offset_keys())
    except (OSError, SafetensorError) as error:
        raise UserError(
            f"the adapter in {folder} is damaged or incomplete ({one_line(error)}); download or "
            "copy it again"
        ) from error


def _best_checkpoint(folder: Path) -> Path | None:
    """Returns the best checkpoint in a trainer's output folder, or else the last one, or None."""
    by_step: dict[int, Path] = {}
    for path in folder.glob("checkpoint-*"):
        step = re.fullmatch(r"checkpoint-([0-9]+)", path.name)
        if step and _has_model(path):
            by_step[int(step[1])] = path
    if not by_step:
        return None
    last = by_step[max(by_step)]
    with suppress(OSError, ValueError, LookupError, TypeError):
        trainer_state = json.loads((last / "trainer_state.json").read_bytes())
        best_step = int(re.findall("[0-9]+", trainer_state["best_model_checkpoint"])[-1])
        return by_step[best_step]
    return last


def _current_snapshot(folder: Path) -> Path | None:
    """Returns the snapshot of `main` in a folder of the hub's cache, or else the newest or None."""
    with suppress(OSError, ValueError):
        revision = (folder / "refs/main").read_text().strip()
        main = folder / "snapshots" / revision
        if _has_model(main):
            return main
    snapshots = [path for path in folder.glob("snapshots/*") if _has_model(path)]
    return max(snapshots, key=os.path.getmtime, default=None)


def _has_model(folder: Path) -> bool:
    """Returns whether a folder has weights.

    A config is not enough, since some trainers write it at the start and the weights at the end.
    """
    return any(any(folder.glob(name)) for name in ("*.safetensors", "*_model*.bin"))
