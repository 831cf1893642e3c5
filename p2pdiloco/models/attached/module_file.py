"""The file that describes a model that members build in their own scripts.

The owner's file (`model.module` in the spec) is safetensors, with a `ModuleLayout` as metadata. The
run carries that layout and the small fixed tensors. Of a large fixed tensor, such as a pretrained
base, it has only the digest. peft is imported only for a model that has been through it.
"""

import hashlib
import json
import math
import os
from pathlib import Path

import torch
from pydantic import BaseModel, ValidationError
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor, nn

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.attached.module_state import ModuleState, Role, unwrapped
from p2pdiloco.models.fragment_tensors import whole

LAYOUT_FILE = "module.json"
FIXED_FILE = "fixed.safetensors"

CARRIED_BYTES_MAX = 64 << 20
"""The most bytes of fixed tensors that a run carries, smallest first. They take two minutes at 5
Mbit/s."""

_METADATA_KEY = "p2pdiloco"

_PEFT_PREFIX = "base_model.model."


class ModuleTensor(BaseModel, frozen=True):
    shape: tuple[int, ...]
    role: Role
    is_embedding: bool = False
    digest: str | None = None
    """Set for a fixed tensor whose values the run does not carry."""


class ModuleAdapter(BaseModel, frozen=True):
    config: str
    """The content of the adapter's adapter_config.json."""
    names: dict[str, str]
    """The run's name for each tensor in the adapter's file."""


class ModuleLayout(BaseModel, frozen=True):
    class_name: str
    tensors: dict[str, ModuleTensor]
    aliases: dict[str, str]
    """The other names of tied tensors."""
    config: str | None = None
    """The config.json of a transformers model."""
    source: str | None = None
    """The folder or hub name that such a model was loaded from."""
    adapter: ModuleAdapter | None = None

    def names(self, *roles: Role) -> list[str]:
        return [name for name, tensor in self.tensors.items() if tensor.role in roles]

    def num_values(self, role: Role) -> int:
        return sum(math.prod(self.tensors[name].shape) for name in self.names(role))


def describe(model: nn.Module) -> tuple[ModuleLayout, dict[str, Tensor]]:
    """Returns a model's layout, and CPU copies of the values that go into its file.

    All ranks of a sharded model must call this together.
    """
    state = ModuleState(model)
    module = unwrapped(model)
    roles = {name: state.role(name) for name in state}
    if "trained" not in roles.values():
        raise UserError("the model has no parameter that requires a gradient")
    too_large = _too_large(state, roles)
    tensors = {}
    values = {}
    for name, tensor in state.items():
        if name not in too_large:
            dtype = tensor.dtype if roles[name] == "fixed" else torch.float32
            values[name] = whole(tensor).to("cpu", dtype, copy=True).contiguous()
        tensors[name] = ModuleTensor(
            shape=tuple(tensor.shape),
            role=roles[name],
            is_embedding=roles[name] == "trained" and state.is_embedding(name),
            digest=digest_of(tensor) if name in too_large else None,
        )
    layout = ModuleLayout(
        class_name=type(module).__name__.removeprefix("FSDP"),
        tensors=tensors,
        aliases=state.aliases,
        config=_config_of(module),
        source=_source_of(module),
        adapter=_adapter_of(module, state),
    )
    return layout, values


def digest_of(tensor: Tensor) -> str:
    """Returns the SHA-256 of a tensor's values.

    Floats are rounded to bf16 first, since members may load a base in either precision.
    """
    values = whole(tensor).cpu()
    if values.is_floating_point():
        values = values.bfloat16()
    return hashlib.sha256(values.reshape(-1).view(torch.uint8).numpy().data).hexdigest()


def write_module_file(path: Path, layout: ModuleLayout, values: dict[str, Tensor]) -> None:
    """Writes the layout and the values, or raises UserError."""
    try:
        save_file(values, path, {_METADATA_KEY: layout.model_dump_json()})
    except (OSError, SafetensorError) as error:
        raise UserError(f"{path} cannot be written: {one_line(error)}") from error


def read_module_file(path: Path) -> tuple[ModuleLayout, dict[str, Tensor]]:
    """Reads what `write_module_file` wrote. Raises UserError."""
    try:
        with safe_open(path, "pt") as file:
            metadata = file.metadata() or {}
            layout = ModuleLayout.model_validate_json(metadata[_METADATA_KEY])
            carried = [name for name, tensor in layout.tensors.items() if tensor.digest is None]
            return layout, {name: file.get_tensor(name) for name in carried}
    except KeyError, ValidationError:
        problem = "it was not written by p2pdiloco.new_run"
    except (OSError, SafetensorError) as error:
        problem = one_line(error)
    raise UserError(f"model.module: {path} cannot be read: {problem}")


def read_layout(folder: Path) -> ModuleLayout:
    """Reads the layout that a run carries in this folder. Raises UserError."""
    try:
        return ModuleLayout.model_validate_json((folder / LAYOUT_FILE).read_bytes())
    except (OSError, ValidationError) as error:
        raise UserError(f"{folder / LAYOUT_FILE} cannot be read: {one_line(error)}") from error


def _too_large(state: ModuleState, roles: dict[str, Role]) -> set[str]:
    """Returns the names of the fixed tensors that do not fit within `CARRIED_BYTES_MAX`."""
    fixed = [name for name in state if roles[name] == "fixed"]
    sizes = {name: state[name].numel() * state[name].element_size() for name in fixed}
    total = 0
    names = set()
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        total += sizes[name]
        if total > CARRIED_BYTES_MAX:
            names.add(name)
    return names


def _config_of(module: nn.Module) -> str | None:
    """Returns a transformers model's config as JSON.

    A model with an adapter gets None, because the config does not describe the adapter's tensors.
    """
    render = getattr(getattr(module, "config", None), "to_json_string", None)
    return None if render is None or hasattr(module, "peft_config") else str(render())


def _source_of(module: nn.Module) -> str | None:
    """Returns the folder or hub name of a model of transformers."""
    name = getattr(getattr(module, "config", None), "name_or_path", None)
    if not (name and isinstance(name, str)):
        return None
    return os.path.abspath(name) if os.path.isdir(name) else name


def _adapter_of(module: nn.Module, state: ModuleState) -> ModuleAdapter | None:
    """Returns the model's adapter, if it has only one and peft saves only the model's tensors."""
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
    table["base_model_name_or_path"] = _source_of(module) or table["base_model_name_or_path"]
    return ModuleAdapter(
        config=json.dumps(table, indent=2, sort_keys=True, default=_plain),
        names={prefix + key: own_names[id(tensor)] for key, tensor in saved.items()},
    )


def _plain(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)
