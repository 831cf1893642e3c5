"""The frozen tower of a vision-language model: its encoder of pictures, and the projector.

The tower is held beside the model, and not in it. Adapters, fragments and exports therefore see
the same text model as in a run without pictures, and merges have the same size. The text model
gets the tower's output as `mm_encoder_outputs`.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from inspect import signature
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from PIL import Image
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import PreTrainedModel

from p2pdiloco.data.image_chat.processor import PictureProcessor
from p2pdiloco.data.records import Example, PictureExample
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.models.memory.dry_run import DryRun, mapped, tensors_in
from p2pdiloco.models.memory.fit import TOWER_CACHE_BYTES
from p2pdiloco.models.probes import require_same_logits
from p2pdiloco.models.towers import drop_towers, set_tower
from p2pdiloco.spec.genesis import Footprint, TowerMemory

_LAYOUT_INPUTS = ("image_grid_thw", "image_sizes")
_TOKEN_TYPE_INPUTS = ("token_type_ids", "mm_token_type_ids")
_INNER_STATES = ("last_hidden_state", "hidden_states", "attentions")
"""The tower returns these too. They are many times larger than what the text model reads."""

_TOWERS: WeakKeyDictionary[torch.nn.Module, PictureTower] = WeakKeyDictionary()


def split_off_tower(
    model: PreTrainedModel, processor: PictureProcessor, cache_bytes: int = TOWER_CACHE_BYTES
) -> None:
    """Removes the towers from a whole model, and keeps the tower of pictures for `tower_of`."""
    _require_supported_tower(model)
    towers = drop_towers(model)
    parts = {name: part for name, part in towers.items() if "audio" not in name}
    _TOWERS[model] = PictureTower(parts, processor, cache_bytes)


def tower_of(model: torch.nn.Module) -> PictureTower:
    """Returns the tower that `split_off_tower` has taken out of the model."""
    return _TOWERS[model]


class PictureTower:
    """Encodes pictures for one model, and caches the results.

    The methods take that model as an argument, because the tower must not keep it alive.
    """

    def __init__(
        self, parts: Mapping[str, torch.nn.Module], processor: PictureProcessor, cache_bytes: int
    ) -> None:
        self._names = list(parts)
        self._parts = torch.nn.ModuleList(parts.values()).requires_grad_(False).eval()
        self._processor = processor
        self._cache = OutputCache(cache_bytes)
        self.num_passes = 0
        """The number of pictures that were computed, as opposed to found in the cache."""

    def inputs(
        self, model: PreTrainedModel, examples: Sequence[Example], tokens_bs: Tensor
    ) -> dict[str, Any]:
        """Returns the model's arguments beside `tokens_bs`, whose rows are the examples' inputs.
        Raises StoreError if an example's pictures do not fill its slots."""
        outputs = []
        for example in examples:
            if not isinstance(example, PictureExample):
                continue  # The learner's own probes have no pictures.
            own = [self._cached_output(model, jpeg) for jpeg in example.pictures]
            num_filled = sum(each.num_slots for each in own)
            num_slots = self._processor.num_slots(example.tokens[:-1])
            if num_filled != num_slots:
                raise StoreError(
                    f"an example has {num_slots} tokens for its pictures, but they make "
                    f"{num_filled} here; install the owner's version of transformers"
                )
            outputs += own
        return model_inputs(outputs, tokens_bs)

    def prompt_inputs(
        self, model: PreTrainedModel, pictures: Sequence[bytes], tokens_bs: Tensor
    ) -> dict[str, Any]:
        """Returns the arguments of `generate` for one prompt with these pictures."""
        return model_inputs([self._cached_output(model, jpeg) for jpeg in pictures], tokens_bs)

    @torch.no_grad()
    def require_faithful(self, model: PreTrainedModel) -> None:
        """Raises UserError unless a chat with two pictures gets the logits of the whole model."""
        side = self._processor.settings.side_max
        noise = np.random.default_rng(0).integers(0, 256, (1 + side // 2, side, 3), np.uint8)
        image = Image.fromarray(noise)
        text = f"A{self._processor.placeholder}B{self._processor.placeholder}C"
        theirs = self._on_device(self._processor(text, [image, image]), model)
        accepted = signature(model.forward).parameters
        theirs = {name: value for name, value in theirs.items() if name in accepted}
        ours = model_inputs([self._output(model, image)] * 2, theirs["input_ids"])
        options = {"use_cache": False, "logits_to_keep": 1}
        model.eval()
        logits = model(input_ids=theirs["input_ids"], **ours, **options).logits
        with self._attached(model):
            expected = model(**theirs, **options).logits
        model.train()
        try:
            require_same_logits(model, logits.float(), expected.float())
        except UserError as error:
            raise UserError(
                f"a node would not show pictures to this {model.config.model_type} model as "
                "transformers does; choose a model such as SmolVLM, Qwen3-VL or Gemma 3"
            ) from error

    def added_to(self, footprint: Footprint, model: PreTrainedModel) -> Footprint:
        """Returns the text model's footprint with this tower added. The tower may be a skeleton."""
        side = self._processor.settings.side_max
        inputs = self._processor(self._processor.placeholder, [Image.new("RGB", (side, side))])

        def peak_bytes() -> int:
            with DryRun() as run:
                self._run(model, inputs)
            return int(run.peak_bytes)

        fused_bytes = peak_bytes()
        with sdpa_kernel(SDPBackend.MATH):
            unfused_bytes = peak_bytes()
        size = sum(each.numel() for each in self._parts.parameters())
        layers = (each for each in self._parts.modules() if isinstance(each, torch.nn.Linear))
        quantizable = sum(each.weight.numel() for each in layers)
        changes = {
            "num_frozen_parameters": footprint.num_frozen_parameters + size,
            "num_quantizable_parameters": footprint.num_quantizable_parameters + quantizable,
            "tower": TowerMemory(
                num_parameters=size, fused_pass_bytes=fused_bytes, unfused_pass_bytes=unfused_bytes
            ),
        }
        return footprint.model_copy(update=changes)

    def _cached_output(self, model: PreTrainedModel, jpeg: bytes) -> TowerOutput:
        output = self._cache.get(jpeg)
        if output is None:
            output = self._output(model, self._processor.decode(jpeg))
            self._cache.offer(jpeg, output)
        return output

    def _output(self, model: PreTrainedModel, image: Image.Image) -> TowerOutput:
        """Computes one picture by itself, so that the memory does not depend on the batch."""
        inputs = self._processor(self._processor.placeholder, [image])
        result = self._run(model, inputs)
        self.num_passes += 1
        features = {
            name: mapped(lambda tensor: tensor.to("cpu", copy=True), value)
            for name, value in result.items()
            if name not in _INNER_STATES
        }
        tokens = inputs["input_ids"]
        names = inputs.keys() & signature(model.forward).parameters.keys()
        return TowerOutput(
            type(result),
            features,
            layout={name: inputs[name] for name in _LAYOUT_INPUTS if name in names},
            token_types={
                name: tokens[inputs[name] == 1].unique()
                for name in _TOKEN_TYPE_INPUTS
                if name in names
            },
            num_slots=self._processor.num_slots(tokens),
        )

    def _run(self, model: PreTrainedModel, inputs: Mapping[str, Tensor]) -> Any:
        """Runs the tower in the type of its weights, so that a cached output does not depend on
        whether a step or an evaluation has asked for it."""
        encode = model.base_model.get_image_features
        wanted = {name: inputs[name] for name in signature(encode).parameters if name in inputs}
        wanted = self._on_device(wanted, model)
        no_autocast = torch.autocast(model.device.type, enabled=False)
        with torch.no_grad(), no_autocast, self._attached(model):
            return encode(**wanted, return_dict=True)

    def _on_device(self, inputs: Mapping[str, Tensor], model: PreTrainedModel) -> dict[str, Tensor]:
        dtype = next(each.dtype for each in self._parts.parameters() if each.is_floating_point())
        return {
            name: value.to(model.device, dtype if value.is_floating_point() else value.dtype)
            for name, value in inputs.items()
        }

    @contextmanager
    def _attached(self, model: PreTrainedModel) -> Iterator[None]:
        """Puts the tower back into the model for the block."""
        if next(self._parts.parameters()).device != model.device:  # A sharded model has moved.
            self._parts.to(model.device)
        for name, part in zip(self._names, self._parts, strict=True):
            set_tower(model, name, part)
        try:
            yield
        finally:
            for name in self._names:
                set_tower(model, name, None)


@dataclass(frozen=True, slots=True)
class TowerOutput:
    """All that the text model needs of one picture. Its tensors are on the host."""

    kind: type
    """The class of transformers in which the model takes `features`."""
    features: dict[str, Any]
    """The tower's results by name. Each is a tensor, a list of one tensor, or such a list for each
    of several layers."""
    layout: dict[str, Tensor]
    """Inputs of the model from which it numbers the picture's positions."""
    token_types: dict[str, Tensor]
    """For each input that tells pictures from text, the tokens that it marks."""
    num_slots: int
    """The number of tokens whose embeddings the picture replaces."""

    @property
    def num_bytes(self) -> int:
        return sum(each.nbytes for each in tensors_in(list(self.features.values())))


def model_inputs(outputs: Sequence[TowerOutput], tokens_bs: Tensor) -> dict[str, Any]:
    """Returns the model's arguments beside `input_ids`, for rows of tokens that have the slots of
    these pictures in this order."""
    if not outputs:
        return {}
    first = outputs[0]
    device = tokens_bs.device
    features = {}
    for name in first.features:
        joined = _joined([each.features[name] for each in outputs])
        features[name] = mapped(lambda tensor: tensor.to(device), joined)
    inputs: dict[str, Any] = {"mm_encoder_outputs": {"image": first.kind(**features)}}
    for name in first.layout:
        inputs[name] = torch.cat([each.layout[name] for each in outputs]).to(device)
    for name in first.token_types:
        marked = torch.cat([each.token_types[name] for each in outputs]).to(device)
        inputs[name] = torch.isin(tokens_bs, marked).long()
    return inputs


class OutputCache:
    """Keeps the first outputs that fit `bytes_max`.

    It never evicts. Epochs go round the data, so replacing the oldest entry would drop each one
    just before its next use.
    """

    ENTRY_BYTES = 4096
    """An upper bound for the Python objects of one entry."""

    def __init__(self, bytes_max: int) -> None:
        self._outputs: dict[bytes, TowerOutput] = {}
        self._free_bytes = bytes_max

    def get(self, jpeg: bytes) -> TowerOutput | None:
        return self._outputs.get(hashlib.sha256(jpeg).digest())

    def offer(self, jpeg: bytes, output: TowerOutput) -> None:
        """Keeps the picture's output if there is room."""
        num_bytes = output.num_bytes + self.ENTRY_BYTES
        if num_bytes <= self._free_bytes:
            self._outputs[hashlib.sha256(jpeg).digest()] = output
            self._free_bytes -= num_bytes


def _require_supported_tower(model: PreTrainedModel) -> None:
    """Raises UserError unless the model's tower can run apart from its text model."""
    takes_outputs = "mm_encoder_outputs" in signature(model.forward).parameters
    if not (takes_outputs and hasattr(model.base_model, "get_image_features")):
        raise UserError(
            f"this {model.config.model_type} model cannot be trained on pictures; choose one such "
            "as SmolVLM, Qwen3-VL or Gemma 3, or learn only text with --task chat"
        )


def _joined(values: Sequence[Any]) -> Any:
    """Joins one feature of several pictures, as the tower would have returned it for all."""
    if isinstance(values[0], Tensor):
        return torch.cat(list(values))
    if isinstance(values[0][0], Tensor):
        return [tensor for value in values for tensor in value]
    return [_joined(of_layer) for of_layer in zip(*values, strict=True)]
