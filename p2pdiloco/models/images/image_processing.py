"""An image processor in two halves that together match `pipeline`.

The first half scales and crops, once, before the shards are written. The second maps the bytes of
each channel to the model's inputs. Only the PIL backend is used, so torchvision is not needed.

Shapes: B images, H and W pixels.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor
from transformers import AutoImageProcessor

from p2pdiloco.data.records import Pixels
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.checkpoint import located
from p2pdiloco.spec import IMAGE_SIZE_MAX


class ImageProcessing:
    """An image processor that is split into `resize` and `normalize`.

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
