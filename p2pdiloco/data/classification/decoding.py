"""Decodes an image file to upright 8-bit RGB, or says why it cannot be used.

The format is detected from the content. An opaque 8-bit image gets the same pixels as in
transformers' `pipeline`.

A colour profile is not applied.
"""

import io
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import numpy as np
from PIL import ExifTags, Image, ImageOps, UnidentifiedImageError

from p2pdiloco.data.classification.folders import is_named_like_image
from p2pdiloco.data.limits import RowError

PIXELS_MAX = 89_478_485
"""Pillow's limit against decompression bombs. Such an image takes about 1 GB to scale down."""

ASPECT_RATIO_MAX = 100
"""The largest ratio of an image's longer side to its shorter side. Many image processors scale the
shorter side, which would make a thin strip enormous."""

FORMATS = ("JPEG", "PNG", "WEBP", "AVIF", "TIFF", "BMP", "GIF", "PPM", "JPEG2000")
"""The formats that are decoded. Some of Pillow's others start programs, or accept any bytes."""

NOT_AN_IMAGE = "not an image"
_DAMAGED = "a damaged or truncated image"
_TOO_LARGE = f"an image of more than {PIXELS_MAX:,} pixels; scale it down"
_HEIC_BRANDS = (b"heic", b"heix", b"heim", b"heis", b"hevc", b"hevx", b"mif1", b"msf1")
TRANSPARENT = "transparent images are put on white; do the same before you call `pipeline`"
DEEP = "images of more than 8 bits are scaled to 8; do the same before you call `pipeline`"


@dataclass(frozen=True, slots=True)
class Decoded:
    """A decoded RGB image, and the format of its file."""

    image: Image.Image
    format: str
    caveat: str | None
    """A warning if transformers' `pipeline` would read the file differently, or else None."""
    stored_size: tuple[int, int]
    """The width and height in the file, before any turning or scaling."""
    is_turned: bool
    has_more_frames: bool


def decode_image(
    content: Path | bytes, name: str = "", *, side_needed: int | None = None
) -> Decoded:
    """Decodes an image, or the first frame of an animation. Raises RowError with the cause.

    With `side_needed`, a large JPEG may be decoded at a fraction of its size, which is much faster.
    Its longest side then still has at least `side_needed` pixels.
    """
    try:
        file = content.open("rb") if isinstance(content, Path) else io.BytesIO(content)
    except OSError as error:
        raise RowError(f"a file that cannot be read ({error.strerror})") from error
    with file:
        try:
            return _decoded(file, side_needed)
        except RowError:
            raise
        except UnidentifiedImageError:
            raise RowError(_why_unknown(file, name)) from None
        except Image.DecompressionBombError, Image.DecompressionBombWarning, MemoryError:
            raise RowError(_TOO_LARGE) from None
        except Exception as error:  # Pillow's plugins raise nearly anything for invalid bytes.
            raise RowError(_DAMAGED) from error


def _decoded(file: IO[bytes], side_needed: int | None) -> Decoded:
    image: Image.Image = Image.open(file, formats=FORMATS)
    kind = "JPEG" if image.format == "MPO" else str(image.format)
    if image.width * image.height > PIXELS_MAX:
        raise RowError(_TOO_LARGE)
    if max(image.size) > ASPECT_RATIO_MAX * min(image.size):
        raise RowError(f"an image that is more than {ASPECT_RATIO_MAX} times as long as it is wide")
    stored_size = image.size
    has_more_frames = kind != "JPEG" and _has_more_frames(image)
    if side_needed is not None:
        is_wide = image.width >= image.height
        image.draft(None, (side_needed, 1) if is_wide else (1, side_needed))
    is_turned = image.getexif().get(ExifTags.Base.Orientation) in range(2, 9)
    ImageOps.exif_transpose(image, in_place=True)
    image, caveat = _in_rgb(image)
    return Decoded(image, kind, caveat, stored_size, is_turned, has_more_frames)


def _in_rgb(image: Image.Image) -> tuple[Image.Image, str | None]:
    """Returns the image as 8-bit RGB, and the caveat about that conversion."""
    if image.mode.startswith(("I", "F")):
        return _in_8_bits(image).convert("RGB"), DEEP
    if image.has_transparency_data:
        image = image.convert("RGBA")
        if image.getchannel("A").getextrema() != (255, 255):
            on_white = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
            return on_white.convert("RGB"), TRANSPARENT
    if image.mode != "RGB":
        image = image.convert("RGB")
    return image, None


def _has_more_frames(image: Image.Image) -> bool:
    try:
        return bool(getattr(image, "is_animated", False))
    except OSError, IndexError, ValueError, struct.error:  # The second frame is damaged.
        return True


def _in_8_bits(image: Image.Image) -> Image.Image:
    """Scales to 8 bits. Pillow's conversion clips at 255, which turns most 16-bit images white."""
    values = np.asarray(image, np.float32)
    white = 1 if image.mode == "F" else 65535
    if not (values.min() >= 0 and values.max() <= white):
        raise RowError(f"an image with values outside 0 to {white}; convert it to 8 or 16 bits")
    return Image.fromarray(np.rint(values * (255 / white)).astype(np.uint8))


def _why_unknown(file: IO[bytes], name: str) -> str:
    """Returns the likeliest reason why Pillow did not recognize a file."""
    file.seek(0)
    head = file.read(64)
    if head[4:8] == b"ftyp" and head[8:12] in _HEIC_BRANDS:
        return "a HEIC photo, which cannot be decoded; convert it to JPEG"
    if head.startswith(b"version https://git-lfs"):
        return "a Git LFS pointer; run `git lfs pull`"
    if head.startswith((b"\xff\xd8\xff", b"\x89PNG")) or is_named_like_image(name):
        return _DAMAGED if head else "an empty file"
    return NOT_AN_IMAGE
