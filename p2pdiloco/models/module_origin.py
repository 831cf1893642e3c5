"""The origin and the adapter of a script's model, which an export needs.

peft is imported only for a model that has been through it.
"""

import json
import os

from pydantic import BaseModel
from torch import nn

from p2pdiloco.models.module_state import ModuleState

_PEFT_PREFIX = "base_model.model."


class ModuleAdapter(BaseModel, frozen=True):
    config: str
    """Its adapter_config.json."""
    names: dict[str, str]
    """The run's name for each tensor of its file."""


def source_of(module: nn.Module) -> str | None:
    """The folder or hub name of a model of transformers."""
    name = getattr(getattr(module, "config", None), "name_or_path", None)
    if not (name and isinstance(name, str)):
        return None
    return os.path.abspath(name) if os.path.isdir(name) else name


def adapter_of(module: nn.Module, state: ModuleState) -> ModuleAdapter | None:
    """Returns the model's adapter, if it has exactly one and peft saves it as some of its
    tensors."""
    configs = getattr(module, "peft_config", None)
    if not (isinstance(configs, dict) and len(configs) == 1):
        return None
    from peft import PeftModel, get_peft_model_state_dict

    ((name, config),) = configs.items()
    if config.is_prompt_learning:
        return None
    tensors = dict(state) | {alias: state[own] for alias, own in state.aliases.items()}
    saved = get_peft_model_state_dict(module, tensors, name, save_embedding_layers=False)
    own_names = {id(tensor): own for own, tensor in state.items()}
    if not (saved and all(id(tensor) in own_names for tensor in saved.values())):
        return None
    prefix = "" if isinstance(module, PeftModel) else _PEFT_PREFIX
    table = config.to_dict() | {"inference_mode": True}
    table["base_model_name_or_path"] = source_of(module) or table["base_model_name_or_path"]
    return ModuleAdapter(
        config=json.dumps(table, indent=2, sort_keys=True, default=_plain),
        names={prefix + key: own_names[id(tensor)] for key, tensor in saved.items()},
    )


def _plain(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)
