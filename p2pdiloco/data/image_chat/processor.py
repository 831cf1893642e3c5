"""A model's processor of pictures, with the settings and the chat template that a run gives it.

The processor supplies the text that stands for each picture, and the inputs of the *tower*, which
is the part of the model that encodes pictures. A *slot* is a token that the tower's output fills.

Many processors cut a photo into a dozen tiles, each of which costs a pass of the tower and its own
tokens. A run gives the model one tile for each picture. It stores pictures at the size of that
tile, because a model recognizes far less in a smaller one.
"""

import copy
import io
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from PIL import Image
from pydantic import BaseModel, Field
from transformers import AutoImageProcessor, AutoProcessor, PreTrainedTokenizerBase, ProcessorMixin
from transformers.utils import (
    AUDIO_TOKENIZER_NAME,
    IMAGE_PROCESSOR_NAME,
    PROCESSOR_NAME,
    cached_file,
)

from p2pdiloco.data.chat.prompt_defaults import start_of_own_text
from p2pdiloco.data.chat.rendering import try_template
from p2pdiloco.data.classification.decoding import ASPECT_RATIO_MAX
from p2pdiloco.data.image_chat.chat import with_parts
from p2pdiloco.data.records import Message
from p2pdiloco.errors import StoreError, UserError, install_command, one_line
from p2pdiloco.patching import original, patched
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


SIZES_REMEMBERED = 4096
"""The number of picture sizes whose expansions are cached. Scaled pictures share their longest
side, so this covers all of their sizes."""

_VIDEO_PART = "video_processor"


_TEXT_AS_PARTS = """\
{#- p2pdiloco: the content of a message may also be plain text -#}
{%- set converted = namespace(messages=[]) -%}
{%- for message in messages -%}
    {%- if message['content'] is string -%}
        {%- set message = dict(message, content=[{'type': 'text', 'text': message['content']}]) -%}
    {%- endif -%}
    {%- set converted.messages = converted.messages + [message] -%}
{%- endfor -%}
{%- set messages = converted.messages %}
"""
_FIRST_TOKEN = "{{- bos_token }}"

_EXCHANGE: list[Message] = [
    {"role": "user", "content": "Question"},
    {"role": "assistant", "content": "Answer"},
]
_SYSTEM: Message = {"role": "system", "content": "Instruction"}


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
        with _loading_processor(source):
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
        with _loading_processor(source), without_video_part():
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


def with_picture_template(
    tokenizer: PreTrainedTokenizerBase, *, keeps_own: bool = False
) -> PreTrainedTokenizerBase:
    """Returns the tokenizer with its processor's template, or with its own if `keeps_own`.

    The template then renders a chat as the processor would tokenize it. It also accepts plain text
    as a message's content, although many such templates take only lists of parts.
    """
    tokenizer = copy.copy(tokenizer)
    template = None if keeps_own else _template_of_processor(tokenizer.name_or_path)
    template = template or tokenizer.chat_template
    tokenizer.chat_template = template.get("default") if isinstance(template, dict) else template
    if tokenizer.chat_template:
        additions = _TEXT_AS_PARTS if _misreads_plain_text(tokenizer) else ""
        if _lacks_first_token(tokenizer):
            additions += _FIRST_TOKEN
        text = tokenizer.chat_template
        start = start_of_own_text(text)
        tokenizer.chat_template = text[:start] + additions + text[start:]
    return tokenizer


@contextmanager
def _loading_processor(source: str) -> Iterator[None]:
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


def _template_of_processor(source: str) -> str | dict[str, str] | None:
    with _loading_processor(source):
        table, _ = ProcessorMixin.get_processor_dict(source)
    template: str | dict[str, str] | None = table.get("chat_template")
    return template


def _misreads_plain_text(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the template renders string content differently from a list of parts."""
    for messages in (_EXCHANGE, [_SYSTEM, *_EXCHANGE]):
        of_parts = try_template(tokenizer, with_parts(messages))
        if of_parts is not None and of_parts != try_template(tokenizer, messages):
            return True
    return False


def _lacks_first_token(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether the template omits a BOS token that the processor would add."""
    adds_bos = tokenizer.encode("a")[0] == tokenizer.bos_token_id
    text = try_template(tokenizer, with_parts(_EXCHANGE))
    return adds_bos and text is not None and not text.startswith(tokenizer.bos_token)
