"""A run's picture settings: a checkpoint's image processor without tiling, and a largest size.

Many processors cut a photo into a dozen tiles, each of which costs a pass of the tower and its own
tokens. A run gives the model one tile for each picture. It stores pictures at the size of that
tile, because a model recognizes far less in a smaller one.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field
from transformers import AutoImageProcessor
from transformers.utils import (
    AUDIO_TOKENIZER_NAME,
    IMAGE_PROCESSOR_NAME,
    PROCESSOR_NAME,
    cached_file,
)

from p2pdiloco.errors import UserError, install_command, one_line
from p2pdiloco.spec.data import IMAGE_SIZE_MAX
from p2pdiloco.spec.files import PICTURE_RECORD_FILE

SETTINGS_FILES = (PICTURE_RECORD_FILE, PROCESSOR_NAME, IMAGE_PROCESSOR_NAME)
"""The files that `PictureSettings.save` may write."""

FREE_SIDE = 768
"""The longest side for a model that takes pictures of any size. A photo is then about 500
tokens."""

CROPPED_ASPECT_RATIO = 1.5
"""Some processors scale the shorter side to the tile, and crop the rest. In a photo of up to this
shape, that side is stored at full size."""

_TILING_SWITCHES = ("do_image_splitting", "do_pan_and_scan", "crop_to_patches")


class PictureRecord(BaseModel, frozen=True):
    """What a processor's own files cannot say about the pictures of a training."""

    side_max: int = Field(ge=1, le=IMAGE_SIZE_MAX)
    """Larger pictures were scaled down to this longest side, in pixels."""
    question: str | None = None
    """What the model was asked about every picture, if its data had no questions."""


class PictureSettings:
    """Loads the settings from a folder or a name on the hub. Raises UserError.

    `side_max` replaces the size that is recorded there, or else that of the model's tile.
    """

    def __init__(self, source: str, side_max: int | None = None) -> None:
        self._source = source
        with loading_processor(source):
            _refuse_audio_tokenizer(source)
            self.image_processor = AutoImageProcessor.from_pretrained(
                source, backend="pil", trust_remote_code=False
            )
            table = _read_json(source, PICTURE_RECORD_FILE)
            record = PictureRecord.model_validate(table) if table else None
        self.question = record.question if record else None
        usual_side = record.side_max if record else _tile_side(self.image_processor)
        self.side_max = side_max or usual_side
        switches = (name for name in _TILING_SWITCHES if hasattr(self.image_processor, name))
        self.untiled = dict.fromkeys(switches, False)
        """The options that turn tiling off. They are passed on each call, because some processors
        override the settings of their image processor."""
        for name in self.untiled:
            setattr(self.image_processor, name, False)
        _limit_size(self.image_processor, self.side_max)

    def save(self, folder: Path, processor_class: str, question: str | None) -> None:
        """Writes the files from which transformers loads a processor with these settings."""
        table = _read_json(self._source, PROCESSOR_NAME)
        table.pop("chat_template", None)
        table["processor_class"] = processor_class
        if "image_processor" in table:
            table["image_processor"] = json.loads(self.image_processor.to_json_string())
        else:
            self.image_processor.save_pretrained(folder)
        (folder / PROCESSOR_NAME).write_text(json.dumps(table, indent=2), encoding="utf-8")
        record = PictureRecord(side_max=self.side_max, question=question)
        (folder / PICTURE_RECORD_FILE).write_text(record.model_dump_json(), encoding="utf-8")


@contextmanager
def loading_processor(source: str) -> Iterator[None]:
    """Turns the errors of loading a processor into UserErrors."""
    try:
        yield
    except (ImportError, OSError, ValueError, TypeError, AttributeError, KeyError) as error:
        for package in ("torchvision", "num2words"):
            if package in str(error).lower():
                raise UserError(
                    f"this model's image processor needs {package}, on the machine of every "
                    "member, unless only text is learnt with --task chat; "
                    f"install it with: {install_command(package)}"
                ) from error
        raise UserError(
            f"no image processor can be loaded from {source} ({one_line(error)}); chats with "
            "pictures need a vision-language model, such as HuggingFaceTB/SmolVLM-256M-Instruct, "
            "and --task chat learns only their text"
        ) from error


def _refuse_audio_tokenizer(source: str) -> None:
    """Raises ValueError if the processor's files name an audio tokenizer.

    That is a model of its own, which transformers would fetch and load from wherever the files
    say. A member gets these files from the owner, and loads no model but the run's.
    """
    is_named_inline = "audio_tokenizer" in _read_json(source, PROCESSOR_NAME)
    if is_named_inline or _read_json(source, AUDIO_TOKENIZER_NAME):
        raise ValueError("it names an audio tokenizer, which is a second model")


def _read_json(source: str, name: str) -> dict[str, Any]:
    """Returns the object in one of a checkpoint's files, or an empty one if there is no file."""
    path = cached_file(
        source,
        name,
        _raise_exceptions_for_missing_entries=False,
        _raise_exceptions_for_connection_errors=False,
    )
    return dict(json.loads(Path(path).read_bytes())) if path else {}


def _tile_side(image_processor: Any) -> int:
    """Returns the longest side at which a picture fills the model's one tile."""
    size = _size_of(image_processor)
    tile = getattr(image_processor, "max_image_size", None)
    if isinstance(tile, dict):
        side = tile["longest_edge"]
    elif "height" in size:
        side = max(size["height"], size["width"])
    elif size.keys() == {"shortest_edge"}:
        side = CROPPED_ASPECT_RATIO * size["shortest_edge"]
    else:
        side = FREE_SIDE
    return min(IMAGE_SIZE_MAX, round(side))


def _limit_size(image_processor: Any, side_max: int) -> None:
    """Makes a processor that follows each picture's size scale large ones down, as the run did."""
    size = _size_of(image_processor)
    if "longest_edge" not in size:
        return
    tile = getattr(image_processor, "max_image_size", None)
    if isinstance(tile, dict):
        # Otherwise the processor would first enlarge the picture, to cut tiles from it.
        limit = tile["longest_edge"]
    elif "shortest_edge" in size:
        limit = max(size["shortest_edge"], side_max**2)  # Qwen's two values are areas.
    else:
        limit = side_max
    image_processor.size.longest_edge = min(size["longest_edge"], limit)


def _size_of(image_processor: Any) -> dict[str, int]:
    size = dict(getattr(image_processor, "size", None) or {})
    return {name: value for name, value in size.items() if value}
