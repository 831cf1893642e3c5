"""A conversation with pictures, which are scaled and encoded as they travel to the members."""

import hashlib
import io
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from PIL import Image
from pydantic import JsonValue

from p2pdiloco.data.classification.decoding import DEEP, TRANSPARENT, Decoded, decode_image
from p2pdiloco.data.limits import PICTURE_BYTES_MAX, RowError
from p2pdiloco.data.records import Change, Conversation, Message, Omission

JPEG_QUALITY = 90
"""Small print stays legible at this quality, and a photo takes a fraction of its size as PNG."""

OVERSAMPLING = 2
"""A large JPEG is decoded at no less than this multiple of its final size. The decoder's own
scaling is coarse, and the filter that follows hides that."""

CONTRAST_MIN = 32
"""A picture whose values span less than this, of 255, looks blank."""

THIN_RATIO = 5
"""A picture this many times as long as wide, such as a scrolled page, is illegible once scaled."""

_CONVERSIONS = {
    TRANSPARENT: "a transparent picture is put on white",
    DEEP: "a picture of more than 8 bits is scaled to 8",
}


PICTURE_MARK = chr(0xFDD0)
"""Stands for a picture in a message. Unicode reserves this code point for internal use."""


@dataclass(frozen=True, slots=True)
class Picture:
    """An upright RGB picture, as a JPEG file without any metadata."""

    jpeg: bytes = field(repr=False)
    width: int
    height: int
    remarks: tuple[str, ...] = field(default=(), compare=False)
    """How it differs from its file, for `DataReport.note`."""
    keeps_coordinates: bool = field(default=True, compare=False)
    """False if it has been scaled or turned."""
    harm: str | None = field(default=None, compare=False)
    """Why it no longer shows its content, so that a row cannot be learnt from it."""

    @property
    def digest(self) -> bytes:
        """The SHA-256 of the JPEG, which does not depend on the original's name or metadata."""
        return hashlib.sha256(self.jpeg).digest()


@dataclass(frozen=True)
class PictureChat(Conversation):
    """A conversation whose user messages hold one `PICTURE_MARK` for each of its pictures.

    The content of every message is still a string, so code for text works on it too.
    """

    pictures: tuple[Picture, ...] = ()
    """The pictures in the order of their marks. A row of mixed data may have none."""


def load_picture(content: Path | bytes, side_max: int, name: str = "") -> Picture:
    """Returns the picture with a longest side of at most `side_max` pixels. It is never enlarged.

    Raises RowError with the cause, as a phrase such as "a damaged or truncated image".
    """
    if _num_bytes(content) > PICTURE_BYTES_MAX:
        raise RowError(f"a file of more than {PICTURE_BYTES_MAX:,} bytes; scale it down")
    decoded = decode_image(content, name, side_needed=OVERSAMPLING * side_max)
    image = _scaled_down(decoded.image, side_max)
    # A new image has only the pixels. Pillow would copy some metadata from the decoded one.
    pixels = Image.frombytes("RGB", image.size, image.tobytes())
    file = io.BytesIO()
    pixels.save(file, "JPEG", quality=JPEG_QUALITY)
    remarks = tuple(_remarks(decoded, pixels))
    keeps_coordinates = pixels.size == decoded.stored_size and not decoded.is_turned
    harm = _harm(decoded, pixels)
    return Picture(file.getvalue(), pixels.width, pixels.height, remarks, keeps_coordinates, harm)


def with_parts(messages: Iterable[Message]) -> list[Message]:
    """Returns the messages with a list of parts as the content of each.

    A part is {"type": "image"} or {"type": "text", "text": ...}.
    """
    return [{**message, "content": _parts(str(message["content"]))} for message in messages]


def _scaled_down(image: Image.Image, side_max: int) -> Image.Image:
    """Scales as `Image.thumbnail` does, but leaves a thin picture at least one pixel."""
    scale = min(1.0, side_max / max(image.size))
    width, height = (max(1, round(side * scale)) for side in image.size)
    return image.resize((width, height), Image.Resampling.LANCZOS, reducing_gap=3.0)


def _remarks(decoded: Decoded, result: Image.Image) -> Iterator[str]:
    """Yields the changes to a picture."""
    side = max(result.size)
    if side < max(decoded.stored_size):
        yield Change(f"a picture is scaled down to {side} pixels (data.image_size)")
    if decoded.is_turned:
        yield Change("a picture is turned upright, as its EXIF data says")
    if decoded.has_more_frames:
        yield Omission("all but the first page or frame of a picture")
    if decoded.caveat:
        yield Change(_CONVERSIONS[decoded.caveat])


def _harm(decoded: Decoded, result: Image.Image) -> str | None:
    """Says how the changes have cost a picture its content, if they have."""
    side = max(result.size)
    if 2 * side < max(decoded.stored_size) and side > THIN_RATIO * min(result.size):
        return "a long picture would be scaled down to a thin strip; cut it into several"
    if decoded.caveat and np.ptp(np.asarray(result), axis=(0, 1)).max() < CONTRAST_MIN:
        conversion = _CONVERSIONS[decoded.caveat]
        return f"{conversion}, and is then nearly blank; save it as opaque 8-bit RGB"
    return None


def _num_bytes(content: Path | bytes) -> int:
    if isinstance(content, bytes):
        return len(content)
    try:
        return os.path.getsize(content)
    except OSError as error:
        raise RowError(f"a file that cannot be read ({error.strerror})") from error


def _parts(content: str) -> list[JsonValue]:
    parts: list[JsonValue] = []
    for index, text in enumerate(content.split(PICTURE_MARK)):
        if index > 0:
            parts.append({"type": "image"})
        if text:
            parts.append({"type": "text", "text": text})
    return parts or [{"type": "text", "text": ""}]
