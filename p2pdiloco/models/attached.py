"""The model that members build in their own scripts, which can be any `nn.Module`.

`ModuleState` names its tensors. The *role* of each is trained, buffer (also merged) or fixed.
A `ModuleLayout` lists their names, shapes and roles. The owner's script writes a safetensors file
(`model.module` in the spec) with that layout as metadata. The run *carries* the layout and the
small fixed tensors, so members download them. Of a large fixed tensor, such as a pretrained base,
it has only the digest. `MatchedState` checks a member's model against the layout.

A script can also attach to a run without `model.module`, whose model the nodes build themselves.
`layout_of` then derives the layout from the spec and the run's files.

Every rank of a sharded model must make the same calls. peft is imported only for a model that has
been through it.
"""

import hashlib
import json
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Literal

import torch
from pydantic import BaseModel, ValidationError
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.optim import Optimizer

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.fragment_tensors import local_shard, shard_like, whole
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles

Role = Literal["trained", "buffer", "fixed"]

_WRAPPED_AS = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes in which torch's wrappers hold their module."""

LAYOUT_FILE = "module.json"
FIXED_FILE = "fixed.safetensors"

CARRIED_BYTES_MAX = 64 << 20
"""The most bytes of fixed tensors that a run carries, smallest first. They take two minutes at 5
Mbit/s."""

_METADATA_KEY = "p2pdiloco"

PROBLEMS_SHOWN = 5

_PEFT_PREFIX = "base_model.model."
"""The prefix that a PeftModel adds to tensor names. A run with its own adapter has names without
it."""


class ModuleState(Mapping[str, Tensor]):
    """A module's tensors, under the names that a run knows them by.

    Wrappers (DDP, torch.compile, activation checkpointing) are left out of the names. A tied tensor
    counts once, and `aliases` maps its other names to its first.
    """

    def __init__(self, model: nn.Module) -> None:
        self.aliases: dict[str, str] = {}
        self._parameters: dict[str, Tensor] = {}
        self._buffers: dict[str, tuple[nn.Module, str]] = {}
        self._embeddings: set[str] = set()
        first_names: dict[int, str] = {}
        for prefix, module in _modules(model, ""):
            for attribute, tensor in _own_tensors(module):
                name = prefix + attribute
                _require_values(name, tensor)
                first = first_names.setdefault(id(tensor), name)
                if first != name:
                    self.aliases[name] = first
                elif attribute in module._parameters:
                    self._parameters[name] = tensor
                else:
                    self._buffers[name] = module, attribute
                if isinstance(module, nn.Embedding | nn.EmbeddingBag):
                    self._embeddings.add(first)

    def __getitem__(self, name: str) -> Tensor:
        if name in self._parameters:
            return self._parameters[name]
        buffer: Tensor = getattr(*self._buffers[name])
        return buffer

    def __iter__(self) -> Iterator[str]:
        return iter([*self._parameters, *self._buffers])

    def __len__(self) -> int:
        return len(self._parameters) + len(self._buffers)

    def role(self, name: str) -> Role:
        """Returns the role of the named tensor.

        A tensor is trained if it requires a gradient, and merged as a buffer if it is a persistent
        buffer of finite floats. All others stay fixed.
        """
        tensor = self[name]
        if name in self._parameters:
            return "trained" if tensor.requires_grad else "fixed"
        is_number = tensor.is_floating_point() and bool(local_shard(tensor).isfinite().all())
        return "buffer" if is_number else "fixed"

    def is_embedding(self, name: str) -> bool:
        return name in self._embeddings


def unwrapped(model: nn.Module) -> nn.Module:
    """Returns the module inside any number of wrappers."""
    if isinstance(model, DistributedDataParallel | DataParallel):
        return unwrapped(model.module)
    inner = next((model._modules[name] for name in _WRAPPED_AS if name in model._modules), None)
    return model if inner is None else unwrapped(inner)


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


class MatchedState(Mapping[str, Tensor]):
    """A script's tensors under the names that the run uses.

    The constructor raises UserError unless the model matches the run.
    """

    def __init__(self, model: nn.Module, spec: RunSpec, layout: ModuleLayout) -> None:
        self._state = ModuleState(model)
        self._layout = layout
        # `own` and `_names` map a name in the run to the tensor's first name in the script's model.
        own = {name: name for name in self._state} | self._state.aliases
        if spec.adapter:
            own = {_as_in_adapter_run(name): first for name, first in own.items()}
        self._names = {name: own[name] for name in layout.tensors if name in own}
        problems = [*self._missing(spec), *self._surplus(spec), *_adapter_problems(model, spec)]
        if not problems:
            problems = list(self._other_values())
        if problems:
            shown = problems[:PROBLEMS_SHOWN]
            if len(problems) > PROBLEMS_SHOWN:
                shown.append(f"and {len(problems) - PROBLEMS_SHOWN} more")
            raise UserError(
                f"the model does not match the run {spec.name}:"
                + "".join(f"\n  {line}" for line in shown)
            )

    def __getitem__(self, name: str) -> Tensor:
        return self._state[self._names[name]]

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def set_fixed(self, values: Mapping[str, Tensor]) -> None:
        """Overwrites the fixed tensors that the run carries."""
        for name in sorted(values.keys() & self._names.keys()):
            if values[name].shape != self[name].shape:
                raise UserError(f"the run's values of {name} have another shape than its layout")
            local_shard(self[name]).copy_(shard_like(values[name], self[name]))

    @property
    def fixed(self) -> list[str]:
        """The names of the tensors that the run does not merge."""
        return [name for name in self._layout.names("fixed") if name in self._names]

    def _missing(self, spec: RunSpec) -> Iterator[str]:
        """Yields a problem for each run tensor that the model lacks or has in another form."""
        first_run_names: dict[str, str] = {}
        for name, wanted in self._layout.tensors.items():
            if name not in self._names:
                if spec.model.module or wanted.role != "fixed":
                    yield f"{name}: the run has it, but the model does not"
                continue
            shape = tuple(self[name].shape)
            if shape != wanted.shape:
                yield f"{name}: the run has the shape {wanted.shape}, the model {shape}"
                continue
            first_name = first_run_names.setdefault(self._names[name], name)
            if first_name != name:
                yield f"{name}: the model ties it to {first_name}, but the run does not"
            elif wanted.role == "fixed" and self[name].requires_grad:
                yield f"{name}: the run keeps it frozen, but the model trains it"
            elif wanted.role != "fixed" and not self[name].is_floating_point():
                yield f"{name}: the run has floats, the model {self[name].dtype}"

    def _surplus(self, spec: RunSpec) -> Iterator[str]:
        """Yields a problem for each tensor of the model that the run lacks.

        If nodes build the model themselves, the run does not list all frozen tensors, so only
        trained ones are checked.
        """
        matched = set(self._names.values())
        for name, tensor in self._state.items():
            if name in matched or not (spec.model.module or tensor.requires_grad):
                continue
            tied = self._layout.aliases.get(name)
            if tied:
                yield f"{name}: the run ties it to {tied}, but the model does not"
            else:
                yield f"{name}: the model has it, but the run does not"

    def _other_values(self) -> Iterator[str]:
        """Yields a problem for each frozen tensor whose digest differs from the run's."""
        for name in self._names:
            digest = self._layout.tensors[name].digest
            if digest and digest != digest_of(self[name]):
                yield f"{name}: it is frozen, and has other values than in the run"


def layout_of(spec: RunSpec, files: RunFiles) -> ModuleLayout:
    """Returns the layout that a model must have to attach to this run.

    For the base under a run's own adapter, the layout lists only the vectors. They are enough to
    tell checkpoints apart, and quantization does not change them.
    """
    assert spec.genesis
    signed = {
        t.name: ModuleTensor(shape=t.shape, role="buffer" if t.is_buffer else "trained")
        for t in spec.genesis.tensors
    }
    if spec.model.module:
        layout = read_layout(files.model)
        return layout.model_copy(update={"tensors": layout.tensors | signed})
    tensors = dict(_fixed_tensors(files)) | signed
    return ModuleLayout(class_name="", tensors=tensors, aliases={})


def require_own_parameters(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raises UserError if the optimizers step only copies, which would undo every merge."""
    own = {id(tensor) for tensor in ModuleState(model).values()}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    if not any(id(parameter) in own for group in groups for parameter in group["params"]):
        raise UserError(
            "the optimizer steps none of the model's parameters; create it from model.parameters() "
            "after fully_shard, and use torch.autocast instead of separate master weights"
        )


def _modules(module: nn.Module, prefix: str) -> Iterator[tuple[str, nn.Module]]:
    """Yields the module and its submodules without wrappers, each with its name's prefix."""
    module = unwrapped(module)
    if "_fsdp_wrapped_module" in module._modules:
        raise UserError(
            "the model is wrapped in FullyShardedDataParallel, which hides its tensors; use "
            "torch.distributed.fsdp.fully_shard or DistributedDataParallel"
        )
    yield prefix, module
    for name, child in module._modules.items():
        if child is not None:
            yield from _modules(child, f"{prefix}{name}.")


def _own_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yields the module's own parameters and persistent buffers, except empty ones."""
    tensors: dict[str, Tensor | None] = {**module._parameters, **module._buffers}
    for name, tensor in tensors.items():
        if tensor is None or name in module._non_persistent_buffers_set:
            continue
        if nn.parameter.is_lazy(tensor) or tensor.numel():
            yield name, tensor


def _require_values(name: str, tensor: Tensor) -> None:
    if nn.parameter.is_lazy(tensor):
        raise UserError(f"{name} has no shape yet; call the model once first")
    if tensor.is_meta:
        raise UserError(f"{name} is on the meta device; call model.to_empty(device=...) first")
    if tensor.requires_grad and (tensor.is_complex() or tensor.layout != torch.strided):
        raise UserError(f"{name} is complex or sparse; only dense real tensors can be merged")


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


def _fixed_tensors(files: RunFiles) -> Iterator[tuple[str, ModuleTensor]]:
    """Yields the tensors that the run carries, and the vectors of its base with their digests."""
    for path in sorted([*files.base.glob("*.safetensors"), *files.model.glob("*.safetensors")]):
        with safe_open(path, "pt") as file:
            for name in file.keys():  # noqa: SIM118 (it is no dict)
                shape = tuple(file.get_slice(name).get_shape())
                if path.parent == files.model:
                    yield name, ModuleTensor(shape=shape, role="fixed")
                elif len(shape) == 1:
                    digest = digest_of(file.get_tensor(name))
                    yield name, ModuleTensor(shape=shape, role="fixed", digest=digest)


def _as_in_adapter_run(name: str) -> str:
    """Removes what peft's wrappers add to a tensor's name, as a run with its own adapter does."""
    return name.removeprefix(_PEFT_PREFIX).replace(".base_layer.", ".")


def _adapter_problems(model: nn.Module, spec: RunSpec) -> Iterator[str]:
    if not spec.adapter:
        return
    configs = getattr(unwrapped(model), "peft_config", {})
    for config in configs.values():
        alpha = getattr(config, "lora_alpha", None)
        if alpha != spec.adapter.alpha:
            yield f"lora_alpha: the run has {spec.adapter.alpha:g}, the model {alpha}"
