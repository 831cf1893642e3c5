"""A model's processor of pictures: the text that stands for each one, and the tower's inputs."""

import copy
import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from PIL import Image
from transformers import AutoProcessor, PreTrainedTokenizerBase, ProcessorMixin

from p2pdiloco.data.classification.decoding import ASPECT_RATIO_MAX
from p2pdiloco.data.image_chat.settings import PictureSettings, loading_processor
from p2pdiloco.errors import StoreError
from p2pdiloco.patching import original, patched

SIZES_REMEMBERED = 4096
"""The number of picture sizes whose expansions are cached. Scaled pictures share their longest
side, so this covers all of their sizes."""

_VIDEO_PART = "video_processor"


@dataclass(frozen=True, slots=True)
class Expansion:
    """What replaces the placeholder of a picture in a rendered chat."""

    text: str
    num_slots: int
    """The tokens in it whose embeddings the tower supplies."""


class PictureProcessor:
    """The processor that lies beside a tokenizer, with a run's settings. Raises UserError."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, side_max: int | None = None) -> None:
        source = tokenizer.name_or_path
        self.settings = PictureSettings(source, side_max)
        with loading_processor(source), without_video_part():
            self._processor = AutoProcessor.from_pretrained(
                source,
                trust_remote_code=False,
                tokenizer=copy.deepcopy(tokenizer),  # Some processors change theirs.
                image_processor=self.settings.image_processor,
                **{_VIDEO_PART: {}},
            )
            self.placeholder = str(self._processor.image_token)
            """The text that the chat template writes for a picture."""
            self._slot_ids = [each for each in self._processor.image_token_ids if each is not None]
        self.expansion = lru_cache(SIZES_REMEMBERED)(self._expansion)
        """Returns the `Expansion` of a picture with this width and height."""

    def __call__(self, text: str, images: Sequence[Image.Image]) -> dict[str, Any]:
        """Returns the model's inputs for one rendered chat, as transformers makes them."""
        inputs = self._process(text, images, return_tensors="pt")
        return dict(inputs)

    def num_slots(self, tokens: npt.ArrayLike) -> int:
        """Counts the tokens whose embeddings the tower supplies."""
        return int(np.isin(tokens, self._slot_ids).sum())

    def decode(self, jpeg: bytes) -> Image.Image:
        """Decodes a picture of a shard. Raises StoreError unless it is a JPEG of the run's size."""
        side_max = self.settings.side_max
        try:
            image = Image.open(io.BytesIO(jpeg), formats=["JPEG"])
            is_too_thin = max(image.size) > 2 * ASPECT_RATIO_MAX * min(image.size)
            if max(image.size) > side_max or is_too_thin:
                raise ValueError(f"it has {image.width} x {image.height} pixels")
            return image.convert("RGB")
        except Exception as error:  # Pillow raises nearly anything for invalid bytes.
            raise StoreError(
                f"a picture in the run's data is not a valid JPEG of at most {side_max} pixels a "
                "side; tell the run's owner"
            ) from error

    def save(self, folder: Path, question: str | None = None) -> None:
        """Writes the processor's settings beside a saved tokenizer."""
        self.settings.save(folder, type(self._processor).__name__, question)

    def _expansion(self, width: int, height: int) -> Expansion:
        blank = Image.new("RGB", (width, height))
        inputs = self._process(self.placeholder, [blank], return_text_replacement_offsets=True)
        [[replaced]] = inputs["text_replacement_offsets"]
        return Expansion(replaced["replacement"], self.num_slots(inputs["input_ids"]))

    def _process(self, text: str, images: Sequence[Image.Image], **options: object) -> Any:
        options |= self.settings.untiled
        return self._processor(
            text=[text], images=[list(images)], add_special_tokens=False, **options
        )


@contextmanager
def without_video_part() -> Iterator[None]:
    """Lets a processor be made without its part for videos.

    In families such as Qwen and Gemma 4, only that part needs torchvision.
    """
    usual = original(ProcessorMixin, "check_argument_for_proper_class")

    def check(processor: object, name: str, part: object) -> object:
        return None if name == _VIDEO_PART else usual(processor, name, part)

    with patched(ProcessorMixin, "check_argument_for_proper_class", check):
        yield
