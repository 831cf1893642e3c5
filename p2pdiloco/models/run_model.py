"""Rebuilds a run's model from the signed spec and the run's files.

A model is its trained tensors, which travel as fragments, and the rest: the frozen base under an
adapter, other fixed tensors such as persistent buffers and frozen A matrices, and generation
settings.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import GenerationConfig, PreTrainedModel

from p2pdiloco.errors import UserError
from p2pdiloco.models.adapters import a_matrices, add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.experts import balance_on_request
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.presets import build_as_checkpoint, build_model, parameter_shapes
from p2pdiloco.models.sharing import save_reference
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, listed

if TYPE_CHECKING:
    from peft import PeftModel

_FIXED = "fixed.safetensors"
_GENERATION = "generation_config.json"

BlocksOf = Callable[[Tensor], Iterable[Tensor]]
"""A function that takes a tensor of the model, and yields its values in blocks of rows."""


def in_memory(tensor: Tensor) -> list[Tensor]:
    """Returns the tensor as a single block. This is the `BlocksOf` of a model that holds its
    weights."""
    return [tensor.detach()]


@dataclass(frozen=True, slots=True)
class RunModel:
    """A rebuilt model. `adapter` is peft's view of the same model, where the run has one."""

    model: PreTrainedModel
    adapter: PeftModel | None

    def save_adapter(self, folder: Path, base: str, revision: str | None = None) -> None:
        """Writes the adapter alone; `base` is where its users find the checkpoint."""
        assert self.adapter is not None
        self.adapter.active_peft_config.base_model_name_or_path = base
        self.adapter.active_peft_config.revision = revision
        self.model.name_or_path = base
        self.model.config.name_or_path = base
        self.adapter.save_pretrained(folder, save_embedding_layers=False)

    def merged(self, blocks_of: BlocksOf = in_memory) -> tuple[PreTrainedModel, BlocksOf]:
        """Returns the model without its adapter, and a `BlocksOf` that adds the adapter in float32.

        The base's weights are neither changed nor copied.
        """
        if self.adapter is None:
            return self.model, blocks_of
        name = self.adapter.active_adapter
        layers = {
            _adapted_weight(each): each
            for each in self.model.modules()
            if hasattr(each, "get_delta_weight")
        }

        @torch.no_grad()
        def merge(weight: Tensor) -> Iterator[Tensor]:
            start = 0
            for block in blocks_of(weight):
                rows = slice(start, start + len(block))
                start = rows.stop
                yield _delta(layers[weight], name, rows).add_(block)

        def merged_blocks(tensor: Tensor) -> Iterable[Tensor]:
            return merge(tensor) if tensor in layers else blocks_of(tensor)

        for each in self.model.modules():  # unloading would put back the untrained head
            copies = getattr(each, "modules_to_save", None)
            if isinstance(copies, torch.nn.ModuleDict):
                each.original_module = copies[name]
        return self.adapter.unload(), merged_blocks


def save_untrained(model: PreTrainedModel, spec: RunSpec, files: RunFiles) -> None:
    """Writes the original's fixed tensors and generation settings, on the owner's machine."""
    files.model.mkdir(parents=True, exist_ok=True)
    model.generation_config.to_json_file(files.model / _GENERATION)
    save_fixed(_fixed_tensors(model, spec), files)
    save_reference(model, spec, files)


def rebuild_model(
    spec: RunSpec,
    files: RunFiles,
    precision: Precision = "float32",
    device: str = "cpu",
    base: PreTrainedModel | None = None,
) -> RunModel:
    """Builds the run's model. The caller must still set the values of its trained tensors.

    The frozen base is loaded in `precision`, unless it is passed as `base`.
    """
    assert spec.genesis
    genesis = spec.genesis
    adapter = None
    if spec.adapter:
        model = base or load_checkpoint(
            str(files.base), precision, device, genesis=genesis, is_reproducible=spec.loads_in_4bit
        )
        adapter = add_adapter(
            model,
            spec.adapter,
            spec.seed,
            trained={tensor.name: tensor.shape for tensor in genesis.tensors},
        )
    elif genesis.config:
        model = build_as_checkpoint(genesis.config, spec.seed, genesis.tensor_names).to(device)
    else:
        model = build_model(spec.model, spec.seed, spec.data.sequence_length).to(device)
    if spec.adapter or genesis.config:
        balance_on_request(model)
    require_layout(parameter_shapes(model), spec)
    if listed(spec, f"model/{_GENERATION}"):
        model.generation_config = load_generation_config(files)
    load_fixed(_fixed_tensors(model, spec), spec, files)
    return RunModel(model, adapter)


def load_generation_config(files: RunFiles) -> GenerationConfig:
    """Loads the generation settings, and raises UserError if their file is missing.

    transformers itself would report a missing folder as a wrong name on the hub.
    """
    path = files.model / _GENERATION
    if not path.exists():
        raise UserError(f"{path} is missing; restart the node to download the file again")
    return GenerationConfig.from_pretrained(files.model)


def save_fixed(tensors: Mapping[str, torch.Tensor], files: RunFiles) -> None:
    """Writes the tensors that are neither trained nor part of a base, if there are any."""
    if tensors:
        copies = {name: value.detach().contiguous().clone() for name, value in tensors.items()}
        save_file(copies, files.model / _FIXED)


def load_fixed(tensors: Mapping[str, torch.Tensor], spec: RunSpec, files: RunFiles) -> None:
    """Sets the tensors to what `save_fixed` wrote."""
    if listed(spec, f"model/{_FIXED}"):
        fixed = load_file(files.model / _FIXED)
        for name, tensor in tensors.items():
            tensor.detach().copy_(fixed[name])


@torch.no_grad()
def set_weights(model: PreTrainedModel, spec: RunSpec, anchors: Sequence[Vector]) -> None:
    """Sets the trained tensors from one float32 vector per fragment."""
    for fragment, anchor in zip(fragments_of(spec), anchors, strict=True):
        for slot in fragment.slots:
            find = model.get_buffer if slot.is_buffer else model.get_parameter
            find(slot.name).copy_(torch.tensor(anchor[slot.span]).view(slot.shape))


def require_layout(shapes: Mapping[str, tuple[int, ...]], spec: RunSpec) -> None:
    """Checks names and shapes against the spec, since versions of transformers and peft differ."""
    assert spec.genesis
    signed = {(tensor.name, tensor.shape) for tensor in spec.genesis.tensors}
    differing = signed ^ set(shapes.items())
    if differing:
        owners = spec.genesis.manifest.versions
        versions = "; ".join(
            f"{name} {version(name)} here, {owners.get(name, 'unknown')} at the owner's"
            for name in ("transformers", "peft")
        )
        raise UserError(
            f"the model built here differs from the run's in {min(differing)[0]} ({versions}); "
            "install the owner's versions"
        )


def _adapted_weight(layer: Any) -> Any:
    """Returns the tensor of the base that a layer of peft adapts."""
    return layer.get_param() if hasattr(layer, "get_param") else layer.get_base_layer().weight


def _delta(layer: Any, adapter: str, rows: slice) -> Tensor:
    """Returns these rows of peft's `get_delta_weight`, whose whole result can take gigabytes."""
    if adapter in layer.lora_embedding_A:
        left = layer.lora_embedding_A[adapter].T
        right = layer.lora_embedding_B[adapter].T
    elif isinstance(layer.get_base_layer(), torch.nn.Linear):
        left = layer.lora_B[adapter].weight
        right = layer.lora_A[adapter].weight
    else:
        whole: Tensor = layer.get_delta_weight(adapter)
        return whole[rows]
    return torch.mm(left[rows], right).mul_(layer.scaling[adapter])


def _fixed_tensors(model: PreTrainedModel, spec: RunSpec) -> dict[str, torch.Tensor]:
    if spec.adapter:  # the base brings its own buffers
        return a_matrices(model) if spec.adapter.freeze_a else {}
    persistent = model.state_dict().keys()
    return {name: buffer for name, buffer in model.named_buffers() if name in persistent}
