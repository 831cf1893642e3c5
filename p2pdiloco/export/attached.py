"""Exports a model that the members' scripts build (docs/how-to/attach.md).

The owner's `ModuleLayout` describes such a model: its tensors, and for a model of transformers also
its `config` and the checkpoint that it was loaded from (`source`). The run holds the values of the
trained tensors and the small frozen ones. Of a large frozen tensor it has only a digest, so an
export includes that only if this machine has the checkpoint.

`model.safetensors` is the script's state dict. A model of transformers gets the small files of its
checkpoint, the `Origin`, beside it, and one of peft its adapter.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import save_file
from torch import Tensor
from transformers import AutoConfig, PretrainedConfig, PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.export.origin import Origin, keep_origin, stored_tensors
from p2pdiloco.export.settings import add_older_keys, editing
from p2pdiloco.export.weights import (
    INDEX_FILE,
    WEIGHTS_FILE,
    dtype_of,
    set_dtype,
    write_beside_adapter,
    write_model,
)
from p2pdiloco.models.attached import ModuleLayout, digest_of
from p2pdiloco.models.checkpoint import checkpoint_folder, loading
from p2pdiloco.models.earlier import has_tokenizer
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.spec.files import RunFiles

CHECKPOINT_FOLDER = "checkpoint"
"""The folder for the model in its checkpoint's form, where that differs from its state dict."""

_INCIDENTAL_KEYS = ("use_cache", "dtype", "architectures", "transformers_version", "_name_or_path")
"""The keys of a config that loading or training sets, and that an export does not take over."""


def keep_module_origin(layout: ModuleLayout, files: RunFiles) -> None:
    """Adds the original checkpoint's files of a script's model to the run's files."""
    if layout.source is None:
        return
    with suppress(UserError):  # the name may be a mere label; an export says what it lacks
        model = _skeleton(layout) if _is_its_checkpoint(layout) else None
        keep_origin(layout.source, files, model, lambda _: None)


def write_adapter(
    layout: ModuleLayout, state: Mapping[str, Tensor], origin: Origin, folder: Path
) -> list[str]:
    """Writes the adapter in the form that peft loads, and returns warnings."""
    adapter = layout.adapter
    if adapter is None:
        raise UserError(
            "the run has no adapter that peft could load: the owner's script attached no PeftModel "
            "with one adapter; leave out --adapter to get the state dict"
        )
    # `names` maps a tensor's name in the adapter's file to its `own` name in the run.
    lacking = [own for own in adapter.names.values() if own not in state]
    if lacking:
        raise UserError(f"the run does not carry the adapter's frozen {lacking[0]}")
    tensors = {name: state[own].clone() for name, own in adapter.names.items()}
    save_file(tensors, folder / "adapter_model.safetensors", {"format": "pt"})
    write_beside_adapter(origin, folder)
    (folder / "adapter_config.json").write_text(adapter.config, encoding="utf-8")
    held = set(adapter.names.values())
    outside = [name for name in layout.names("trained") if name not in held]
    if outside:
        return [
            (
                f"the run also trained {len(outside)} tensors outside the adapter, such as "
                f"{outside[0]}; only model.safetensors of a plain export has them"
            )
        ]
    return []


def write_module(
    layout: ModuleLayout,
    state: dict[str, Tensor],
    origin: Origin,
    folder: Path,
    precision: Precision,
) -> list[str]:
    """Writes a script's model from `state`, which is all that the run carries. Returns warnings."""
    if layout.config:
        state = state | _frozen_from_source(layout, state)
    # Tied tensors are written as copies, because safetensors refuses tensors that share memory.
    aliases = {name: state[to].clone() for name, to in layout.aliases.items() if to in state}
    save_file(state | aliases, folder / WEIGHTS_FILE, {"format": "pt"})
    if layout.adapter:
        return write_adapter(layout, state, origin, folder)
    lacking = layout.tensors.keys() - state.keys()
    if lacking:
        origin.write_files(folder, but=("config.json", INDEX_FILE))
        where = f", and {layout.source} is not on this machine as it was" if layout.source else ""
        return [
            (
                f"the run does not carry {len(lacking)} frozen tensors, such as {min(lacking)}"
                f"{where}; load the export into your script's model with strict=False"
            )
        ]
    # A model that is not of transformers has no files besides its state dict.
    if layout.config is None:
        return []
    origin.write_files(folder, but=(INDEX_FILE,))
    warnings = _write_config(layout, folder, precision)
    # The checkpoint has tensors that the state dict lacks, or holds under other names.
    if origin.tensors.keys() - state.keys() - aliases.keys():
        warnings.append(_write_as_checkpoint(layout, state | aliases, origin, folder, precision))
    return warnings


def _write_config(layout: ModuleLayout, folder: Path, precision: Precision) -> list[str]:
    """Writes config.json, and returns warnings.

    The file is the checkpoint's config with the script's changes. If the checkpoint has no config
    for the same type of model, it is the script's own config.
    """
    assert layout.config
    config = _config_of(layout)
    with editing(folder / "config.json") as table:
        is_same_type = config is not None and table.get("model_type") == config.model_type
        if is_same_type:
            changes = _changes(folder, config)
            table |= changes
        else:
            changes = {}
            table.clear()
            table |= json.loads(layout.config)
        if config is not None:
            if not is_same_type or "rope_parameters" in changes:
                add_older_keys(table, config)
            table["architectures"] = [layout.class_name]
            set_dtype(table, dtype_of(precision))
    if "vocab_size" in changes and has_tokenizer(folder):
        return ["the script has resized the vocabulary; save its tokenizer over the export's"]
    return []


def _changes(folder: Path, config: PretrainedConfig) -> dict[str, Any]:
    """Returns the settings in which `config` differs from the config in `folder`."""
    with loading(str(folder)):
        original = AutoConfig.from_pretrained(folder, trust_remote_code=False)
    before = json.loads(original.to_json_string(use_diff=False))
    after = json.loads(config.to_json_string(use_diff=False))
    return {
        key: value
        for key, value in after.items()
        if key not in _INCIDENTAL_KEYS and _essential(before.get(key)) != _essential(value)
    }


def _essential(value: object) -> object:
    """Returns a config value without the keys that loading and training set, at any depth."""
    if not isinstance(value, dict):
        return value
    return {key: _essential(each) for key, each in value.items() if key not in _INCIDENTAL_KEYS}


def _write_as_checkpoint(
    layout: ModuleLayout,
    state: dict[str, Tensor],
    origin: Origin,
    folder: Path,
    precision: Precision,
) -> str:
    """Writes the model again in the checkpoint's form, in a subfolder, and returns a warning."""
    model = _skeleton(layout)
    model.load_state_dict(state, assign=True)
    model.tie_weights()
    subfolder = folder / CHECKPOINT_FOLDER
    subfolder.mkdir()
    write_model(model, origin, subfolder, precision)
    # This only reads the file, since `editing` writes nothing back unless the table has changed.
    with editing(subfolder / "config.json") as table:
        is_same_type = table.get("model_type") == model.config.model_type
    if is_same_type:
        _write_config(layout, subfolder, precision)
    return (
        "the checkpoint has other tensors or names than the script's model; its subfolder "
        f"{CHECKPOINT_FOLDER} has the export in that form, for programs other than the script"
    )


def _frozen_from_source(layout: ModuleLayout, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Loads the frozen tensors that the run does not carry, if this machine has the checkpoint.

    Only tensors whose digests match the layout are returned.
    """
    wanted = {name: each.digest for name, each in layout.tensors.items() if name not in state}
    if not (wanted and layout.source):
        return {}
    kind = _class_of(layout)
    if kind is None:
        return {}
    try:
        with loading(layout.source):
            found = load_model(
                kind,
                checkpoint_folder(layout.source),
                config=_config_of(layout),
                use_safetensors=True,
                ignore_mismatched_sizes=True,
            ).state_dict()
    except UserError:
        return {}
    return {
        name: found[name].clone()
        for name, digest in wanted.items()
        if name in found and digest_of(found[name]) == digest
    }


def _is_its_checkpoint(layout: ModuleLayout) -> bool:
    """Returns whether the script's model is the checkpoint's, or its text part, with no new
    head."""
    assert layout.source
    config = _config_of(layout)
    if config is None:
        return False
    folder = checkpoint_folder(layout.source)
    try:
        stored_tensors(folder)
    except OSError:  # only the config was loaded, or the weights are pickled
        return False
    table = json.loads((folder / "config.json").read_bytes())
    # Another model type than the checkpoint's is taken for the text part of a multimodal model.
    is_part = table.get("model_type") != config.model_type
    return is_part or layout.class_name in (table.get("architectures") or ())


def _class_of(layout: ModuleLayout) -> Any:
    """Returns the model's class, or None unless it is one of transformers' own."""
    kind = getattr(transformers, layout.class_name, None)
    return kind if isinstance(kind, type) and issubclass(kind, PreTrainedModel) else None


def _config_of(layout: ModuleLayout) -> Any:
    """Returns the script's config object, or None unless its model is a class of transformers."""
    if not layout.config:
        return None
    kind = _class_of(layout)
    if kind is None:
        return None
    table = PretrainedConfig._decode_special_floats(json.loads(layout.config))
    return kind.config_class.from_dict(table)


def _skeleton(layout: ModuleLayout) -> PreTrainedModel:
    """Builds the script's model on the meta device, without weights."""
    with torch.device("meta"):
        return _class_of(layout)(_config_of(layout))
