"""Builds image classifiers, from a preset, a transformers configuration or a checkpoint.

On the owner's machine, these functions choose the size of a new model's images, give the model the
run's classes, and save its configuration in the run's folder `model/`, which also holds the image
processor. Each member then rebuilds the same model from there with `rebuild_classifier`.

All top-level modules behind the backbone count as the head, which is usually `classifier`. Images
are square, and their size is in pixels.

Shapes: B images, H and W pixels.
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor
from transformers import (
    AutoImageProcessor,
    AutoModelForImageClassification,
    PretrainedConfig,
    PreTrainedModel,
)

from p2pdiloco.data.records import Pixels
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.adapters import a_matrices, add_adapter
from p2pdiloco.models.checkpoint import load_weights, located, read_config
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.presets import any_config, has_adapter, parameter_shapes
from p2pdiloco.models.run_model import RunModel, load_fixed, require_layout, save_fixed
from p2pdiloco.spec import IMAGE_SIZE_MAX, AdapterSpec, ModelSpec, RunSpec
from p2pdiloco.spec.files import RunFiles

if TYPE_CHECKING:
    from peft import PeftModel

USUAL_SIDE_MAX = 64
"""The largest default side of a new model's images. With more, a CPU would take seconds per step.
"""

CONVOLUTION_SIDE_MIN = 32
"""The smallest default side for a convolutional model. A ResNet halves its input up to five times.
"""

NEW_HEAD_STD = 1e-3
"""The standard deviation of a new head's weights. The head starts near chance, so that its first
gradients do not disturb the pretrained layers."""

_PRESETS: Mapping[str, Mapping[str, Any]] = {
    "tiny-vit": {
        "model_type": "vit",
        "hidden_size": 96,
        "num_hidden_layers": 4,
        "num_attention_heads": 4,
        "intermediate_size": 192,
        "initializer_range": 0.1,  # 1 / sqrt(width); from the usual 0.02 it starts far more slowly
    },
    "tiny-resnet": {
        "model_type": "resnet",
        "embedding_size": 32,
        "hidden_sizes": [32, 64, 128],
        "depths": [1, 1, 1],
        "layer_type": "basic",
    },
}


def stated_image_size(spec: ModelSpec) -> int | None:
    """Returns the `image_size` of a new model's config, if it has one."""
    side = (spec.config or {}).get("image_size")
    if side is not None and not isinstance(side, int):
        raise UserError(f"model.config.image_size: expected one whole number, got {side!r:.40}")
    return side


def image_size_for(spec: ModelSpec, usual_side: int) -> int:
    """Returns the size at which a new model sees images whose side is mostly `usual_side`."""
    table = _table(spec)
    side = min(USUAL_SIDE_MAX, usual_side)
    if table["model_type"] != "vit":
        side = max(CONVOLUTION_SIDE_MIN, side)
    patch = table.get("patch_size")
    step = patch if isinstance(patch, int) and patch > 0 else _patches_per_side(side)
    # The side is rounded up to a multiple of `step`, so that it can be cut into whole patches.
    return step * -(-side // step)


def new_config(spec: ModelSpec, side: int) -> PretrainedConfig:
    """Returns the configuration of a preset or a `config` table, for square images and without
    classes."""
    table = _table(spec)
    model_type = table["model_type"]
    if model_type == "vit":
        table.setdefault("patch_size", _patch_for(side))
    config = any_config(table)
    if hasattr(config, "image_size"):
        config.image_size = side
    patch = config.patch_size if model_type == "vit" else None
    if isinstance(patch, int) and patch != 0 and side % patch != 0:
        raise UserError(
            f"images of {side} pixels cannot be cut into patches of {patch}; set data.image_size "
            f"to a multiple of {patch}"
        )
    return _usable(config, "model.config")


def checkpoint_config(source: str) -> PretrainedConfig:
    """Returns the configuration of a pretrained classifier or backbone."""
    config = read_config(source)
    if is_4bit(config):
        raise UserError(f"model.checkpoint {source!r} is quantized; name the original classifier")
    return _usable(config, f"model.checkpoint {source!r}")


def classes_of(config: PretrainedConfig) -> list[str]:
    """Returns the names of the model's outputs."""
    return [str(name) for _, name in sorted(config.id2label.items())]


def with_classes(config: PretrainedConfig, classes: Sequence[str]) -> PretrainedConfig:
    """Returns a copy of the configuration for single-label classification with these classes."""
    config = copy.deepcopy(config)
    config.id2label = dict(enumerate(classes))
    config.label2id = {name: index for index, name in enumerate(classes)}
    config.problem_type = "single_label_classification"
    return config


def new_classifier(config: PretrainedConfig, seed: int) -> PreTrainedModel:
    """Builds a classifier with new float32 weights on the CPU, in training mode."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return load_model(AutoModelForImageClassification, config, dtype=torch.float32).train()


def pretrained_classifier(
    source: str,
    config: PretrainedConfig,
    seed: int,
    precision: Precision = "float32",
    device: str = "cpu",
    warn: Callable[[str], None] = lambda _: None,
) -> PreTrainedModel:
    """Loads a checkpoint as a classifier for the classes of `config`.

    The output layer is initialized anew, unless the checkpoint has exactly those classes.
    """
    # A model without weights is enough to find the names of the head's modules.
    with torch.device("meta"):
        head = _head_of(new_classifier(copy.deepcopy(config), seed))
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        kind = AutoModelForImageClassification
        model = load_weights(kind, source, config, precision, device, warn, head)
        if classes_of(read_config(source)) != classes_of(config):
            _reset_outputs(model, head)
    return model


def adapt(model: PreTrainedModel, spec: AdapterSpec, seed: int) -> PeftModel:
    """Adds LoRA below the head, which is trained whole and in float32.

    The model is changed in place. A hook casts the head's inputs, since the frozen layers below it
    may have a lower precision.
    """
    head = _head_of(model)
    for name in head:
        model.get_submodule(name).float().register_forward_pre_hook(_in_float32)
    return add_adapter(model, spec, seed, head)


def merged_buffers(model: PreTrainedModel) -> dict[str, torch.Tensor]:
    """Returns the buffers that the run merges, such as the statistics of batch normalization."""
    # An adapter's base is frozen, so none of its buffers are merged. Otherwise only the persistent
    # ones are, which `state_dict` lists.
    saved = () if has_adapter(model) else model.state_dict().keys()
    return {
        name: buffer
        for name, buffer in model.named_buffers()
        if name in saved and buffer.is_floating_point()
    }


def save_untrained_classifier(model: PreTrainedModel, spec: RunSpec, files: RunFiles) -> None:
    """Writes what `rebuild_classifier` reads, on the owner's machine."""
    model.config.save_pretrained(files.model)
    save_fixed(_fixed_tensors(model, spec), files)


def rebuild_classifier(
    spec: RunSpec, files: RunFiles, precision: Precision = "float32", device: str = "cpu"
) -> RunModel:
    """Builds the run's classifier. The caller must still set the values of its merged tensors.

    `precision` applies to a frozen base.
    """
    config = checkpoint_config(str(files.model))
    adapter = None
    if spec.adapter:
        model = pretrained_classifier(str(files.base), config, spec.seed, precision, device)
        adapter = adapt(model, spec.adapter, spec.seed)
    else:
        model = new_classifier(config, spec.seed).to(device)
    buffers = {name: tuple(buffer.shape) for name, buffer in merged_buffers(model).items()}
    require_layout(parameter_shapes(model) | buffers, spec)
    load_fixed(_fixed_tensors(model, spec), spec, files)
    return RunModel(model, adapter)


class ImageProcessing:
    """An image processor in two halves that together match `pipeline`.

    `resize` scales and crops, once, before the shards are written. `normalize` maps the bytes of
    each channel to the model's inputs. Only the PIL backend is used, so torchvision is not needed.

    The constructor raises UserError if the processor cannot be split, or if its output size varies.
    """

    def __init__(self, processor: Any) -> None:
        self._processor = processor
        black = self._whole(Image.new("RGB", (48, 48), "black"))
        white = self._whole(Image.new("RGB", (48, 48), "white"))
        self.size: tuple[int, int] = (black.shape[-2], black.shape[-1])
        """Height and width."""
        self._offset = black[:, :1, :1]
        self._scale = (white - black)[:, :1, :1] / 255
        self._require_faithful()

    @classmethod
    def square(cls, side: int) -> ImageProcessing:
        """Returns a new model's processor, which scales to a square with values from -1 to 1."""
        from transformers import ViTImageProcessorPil

        return cls(ViTImageProcessorPil(size={"height": side, "width": side}))

    @classmethod
    def load(cls, source: str) -> ImageProcessing:
        """Loads a checkpoint's processor, or the one that `save` wrote."""
        try:
            processor = AutoImageProcessor.from_pretrained(
                located(source), backend="pil", trust_remote_code=False
            )
        except (OSError, ValueError, ImportError) as error:
            raise UserError(
                f"the image processor of {source!r} cannot be loaded ({one_line(error)}); save one "
                "beside the model with save_pretrained, which writes preprocessor_config.json"
            ) from error
        return cls(processor)

    def save(self, folder: Path) -> None:
        self._processor.save_pretrained(folder)

    def resize(self, image: Image.Image) -> Pixels:
        """Scales and crops an RGB image: the first half."""
        done = self._processor(image, do_rescale=False, do_normalize=False)["pixel_values"][0]
        return np.ascontiguousarray(np.moveaxis(done, 0, -1), np.uint8)

    def normalize(self, images: Sequence[Pixels], device: torch.device | str = "cpu") -> Tensor:
        """Maps images to the model's inputs, float32 [B, 3, H, W]: the second half."""
        pixels = torch.from_numpy(np.stack(images)).to(device).permute(0, 3, 1, 2).contiguous()
        return torch.addcmul(self._offset.to(device), pixels.float(), self._scale.to(device))

    def _whole(self, image: Image.Image) -> Tensor:
        return torch.tensor(self._processor(image)["pixel_values"][0], dtype=torch.float32)

    def _require_faithful(self) -> None:
        """Raises UserError unless the two halves reproduce the processor, at one fixed size."""
        noise = Image.fromarray(np.random.default_rng(0).integers(0, 256, (40, 70, 3), np.uint8))
        whole = self._whole(noise)
        name = type(self._processor).__name__.removesuffix("Pil")
        if whole.shape != (3, *self.size) or max(self.size) > IMAGE_SIZE_MAX:
            raise UserError(
                f"the image processor {name} must give all images one size of at most "
                f"{IMAGE_SIZE_MAX} pixels; set its size or crop_size in preprocessor_config.json"
            )
        in_halves = self.normalize([self.resize(noise)])[0]
        if not torch.allclose(in_halves, whole, atol=1e-3):
            raise UserError(
                f"the image processor {name} does more than scale, crop and normalize, so training "
                "would not see what `pipeline` does; choose a model such as ViT or ResNet"
            )


def _table(spec: ModelSpec) -> dict[str, Any]:
    """Returns a copy of a new model's configuration keys, from its preset or its `config` table."""
    if spec.preset:
        return dict(_PRESETS[spec.preset])
    return dict(spec.config or {})


def _patches_per_side(side: int) -> int:
    if side < 16:
        return 2
    if side < 32:
        return 4
    return 8


def _patch_for(side: int) -> int:
    """Returns the divisor of `side` that is nearest to the ideal patch size, or else that size
    itself."""
    ideal = min(16, side // _patches_per_side(side))
    # The candidates range from two thirds of the ideal size, rounded up, to just under twice it.
    near = [size for size in range(-(-2 * ideal // 3), 2 * ideal) if side % size == 0]
    return min(near, key=lambda size: abs(size - ideal), default=ideal)


def _usable(config: PretrainedConfig, what: str) -> PretrainedConfig:
    """Returns the config if it describes a supported image classifier, and otherwise raises
    UserError."""
    if config.model_type == "timm_wrapper":
        raise UserError(
            f"{what} is a model of timm, which needs torchvision; choose one of transformers, such "
            "as microsoft/resnet-50 or google/vit-base-patch16-224"
        )
    if type(config) not in AutoModelForImageClassification._model_mapping:
        raise UserError(
            f"{what} is a {config.model_type} model, which does not classify images; choose one "
            "such as ViT or ResNet, or another task"
        )
    num_channels = getattr(config, "num_channels", 3)
    if num_channels != 3:
        raise UserError(
            f"{what} has num_channels {num_channels}, expected 3: `pipeline` turns every image "
            "into RGB, grey ones too"
        )
    return config


def _head_of(model: PreTrainedModel) -> list[str]:
    """Returns the names of the top-level modules that form the classifier's head."""
    return [
        name
        for name, module in model.named_children()
        if name.endswith(("classifier", "head", "norm", "fc")) and list(module.parameters())
    ]


def _reset_outputs(model: PreTrainedModel, head: Sequence[str]) -> None:
    """Initializes anew each linear layer of the head that has one output for each class."""
    for layer in (each for name in head for each in model.get_submodule(name).modules()):
        if isinstance(layer, torch.nn.Linear) and layer.out_features == model.config.num_labels:
            torch.nn.init.normal_(layer.weight, std=NEW_HEAD_STD)
            if layer.bias is not None:
                torch.nn.init.zeros_(layer.bias)


def _in_float32(_: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
    return tuple(each.float() for each in inputs)


def _fixed_tensors(model: PreTrainedModel, spec: RunSpec) -> dict[str, torch.Tensor]:
    """Returns the tensors that are neither trained nor in the base: LoRA's frozen A matrices."""
    return a_matrices(model) if spec.adapter and spec.adapter.freeze_a else {}
