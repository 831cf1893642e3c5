"""Builds a checkpoint's model without its weights, from the headers of its files.

This skeleton equals the float32 model on the CPU in everything but its values. Its weights are
views of one block of zeros, whose pages take no memory while nothing writes to them. Unlike a model
on the meta device, it runs with the real kernels. It thus shows which parts text uses, where an
adapter goes and what a backward pass keeps, even on a machine that could not hold the model.
"""

import re
from collections.abc import Callable
from itertools import combinations
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor
from transformers import GenerationConfig, PretrainedConfig, PreTrainedModel

from p2pdiloco.models import checkpoint
from p2pdiloco.models.experts import stack_names
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.loader import load_model, without_values
from p2pdiloco.models.memory.dry_run import untouched_like
from p2pdiloco.models.towers import drop_towers
from p2pdiloco.spec.genesis import GenesisSpec

_PACKED_EXPERT = re.compile(r"\.experts\..*\.quant_state\.")


def meta_model(config: PretrainedConfig, genesis: GenesisSpec | None = None) -> PreTrainedModel:
    """Builds the language model on the meta device; given a `genesis`, as its owner had it."""
    with torch.device("meta"):
        return load_model(checkpoint.auto_class(config, genesis), config)


def load_skeleton(
    source: str,
    warn: Callable[[str], None],
    genesis: GenesisSpec | None = None,
    *,
    keeps_towers: bool = False,
) -> PreTrainedModel:
    """Returns the skeleton of `load_checkpoint`'s model, and raises the same errors."""
    config = checkpoint.load_config(source)
    folder = checkpoint.download(source)
    is_packed = is_4bit(config)
    if is_packed:
        _unquantize(config)
    with checkpoint.loading(source), without_values():
        stored = _Stored(folder)
        template = meta_model(config, genesis)
        if is_packed and stack_names(template) and any(map(_PACKED_EXPERT.search, stored.shapes)):
            raise ValueError(
                "its experts are 4-bit bitsandbytes layers, one by one; name the checkpoint "
                "in 16 bits, which a node quantizes itself"
            )
        meta_tensors = {
            name: torch.empty(shape, device="meta") for name, shape in stored.shapes.items()
        }
        model, loading_info = load_model(
            type(template),
            None,
            config=template.config,
            state_dict=meta_tensors,
            dtype=torch.float32,
            device_map="meta",
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
        model.generation_config = _generation_config(folder)
        _tie_equal_tensors(model, stored)
    if is_packed:
        _ignore_packed_weights(loading_info)
    _fill(model)
    if not keeps_towers:
        drop_towers(model, genesis.tensor_names if genesis else ())
    checkpoint.require_whole(model, source, loading_info, warn)
    checkpoint.state_own_head(model)
    return model.train()


def config_skeleton(source: str) -> PreTrainedModel:
    """Returns a skeleton from the checkpoint's config alone, with its towers and no download."""
    config = checkpoint.load_config(source)
    _unquantize(config)
    with checkpoint.loading(source):
        model = meta_model(config).float()
    _fill(model)
    return model.train()


class _Stored:
    """The shapes of a checkpoint's tensors, and access to their values.

    The files are read and not mapped, because Linux refuses to map more than its memory.
    """

    def __init__(self, folder: Path) -> None:
        self.shapes: dict[str, list[int]] = {}
        self._paths: dict[str, Path] = {}
        for path in (folder / name for name in checkpoint.weight_files(folder)):
            if path.suffix == ".safetensors":
                with safe_open(path, "pt", backend="pread") as file:
                    for name in file.offset_keys():
                        self.shapes[name] = file.get_slice(name).get_shape()
                        self._paths[name] = path

    def has_twice(self, shape: list[int]) -> bool:
        """Returns whether two tensors of this shape are equal."""
        names = [name for name in self.shapes if self.shapes[name] == shape]
        return any(torch.equal(*map(self._read, pair)) for pair in combinations(names, 2))

    def _read(self, name: str) -> Tensor:
        with safe_open(self._paths[name], "pt", backend="pread") as file:
            tensor: Tensor = file.get_tensor(name)
            return tensor


def _unquantize(config: PretrainedConfig) -> None:
    for table in (config, config.get_text_config()):
        vars(table).pop("quantization_config", None)


def _ignore_packed_weights(loading_info: dict[str, Any]) -> None:
    """Removes what transformers reports about 4-bit weights from its loading info.

    Such a weight has the shape of a column of bytes, and its scales are extra tensors.
    """
    mismatched = loading_info["mismatched_keys"]  # Each has the name, then the stored shape.
    loading_info["mismatched_keys"] = [entry for entry in mismatched if entry[1][-1] != 1]
    unexpected = loading_info["unexpected_keys"]
    loading_info["unexpected_keys"] = [name for name in unexpected if ".weight." not in name]


def _tie_equal_tensors(model: PreTrainedModel, stored: _Stored) -> None:
    """Ties the tensors that transformers would tie if it had their values.

    If a checkpoint stores both of two tied tensors, transformers ties them only if they are equal.
    It cannot tell that on the meta device.
    """
    for target, source in list(model.all_tied_weights_keys.items()):
        tensor = model.get_parameter_or_buffer(source)
        is_tied = model.get_parameter_or_buffer(target) is tensor
        if not (is_tied or stored.has_twice(list(tensor.shape))):
            del model.all_tied_weights_keys[target]
    model.tie_weights(recompute_mapping=False)


def _generation_config(folder: Path) -> GenerationConfig:
    try:
        return GenerationConfig.from_pretrained(folder)
    except OSError:
        return GenerationConfig.from_pretrained(folder, "config.json", _from_model_config=True)


def _fill(model: PreTrainedModel) -> None:
    """Fills the model's weights with zeros, and its buffers with ones, as some are divisors.

    The weights share one block. Taking `.data` keeps autograd from treating peft's change to one
    weight as a change to all.
    """
    largest_size = max(each.numel() for each in model.parameters())
    zeros = untouched_like(torch.empty(largest_size, dtype=torch.float32, device="meta"))
    weights = {}
    for each in model.parameters():
        values = zeros[: each.numel()].view(each.shape).to(each.dtype)
        weights[each] = torch.nn.Parameter(values.data, requires_grad=False)
    for module in model.modules():
        for name, each in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            setattr(module, name, weights[each].requires_grad_(each.requires_grad))
        for name, buffer in list(module.named_buffers(recurse=False, remove_duplicate=False)):
            setattr(module, name, torch.ones_like(buffer, device="cpu"))
