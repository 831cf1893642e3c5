"""Scales a picture, and encodes it in the form in which it travels to the members."""

import hashlib
import io
import os
from dataclasses import dataclass, field
from pathlib import Path

from PIL import Image

from p2pdiloco.data.images.decoding import decode_image
from p2pdiloco.data.limits import PICTURE_BYTES_MAX, RowError

JPEG_QUALITY = 90
"""Small print stays legible at this quality, and a photo takes a fraction of its size as PNG."""

OVERSAMPLING = 2
"""A large JPEG is decoded at no less than this multiple of its final size. The decoder's own
scaling is coarse, and the filter that follows hides that."""


@dataclass(frozen=True, slots=True)
class Picture:
    """An upright RGB picture, as a JPEG file without any metadata."""

    jpeg: bytes = field(repr=False)
    width: int
    height: int

    @property
    def digest(self) -> bytes:
        """The SHA-256 of the JPEG, which does not depend on the original's name or metadata."""
        return hashlib.sha256(self.jpeg).digest()


def load_picture(content: Path | bytes, side_max: int, name: str = "") -> Picture:
    """Returns the picture with a longest side of at most `side_max` pixels. It is never enlarged.

    Raises RowError with the cause, as a phrase such as "a damaged or truncated image".
    """
    if _num_bytes(content) > PICTURE_BYTES_MAX:
        raise RowError(f"a file of more than {PICTURE_BYTES_MAX:,} bytes; scale it down")
    image = decode_image(content, name, side_needed=OVERSAMPLING * side_max).image
    image.thumbnail((side_max, side_max), Image.Resampling.LANCZOS, reducing_gap=3.0)
    # A new image has only the pixels. Pillow would copy some metadata from the decoded one.
    pixels = Image.frombytes("RGB", image.size, image.tobytes())
    file = io.BytesIO()
    pixels.save(file, "JPEG", quality=JPEG_QUALITY)
    return Picture(file.getvalue(), pixels.width, pixels.height)


def _num_bytes(content: Path | bytes) -> int:
    if isinstance(content, bytes):
        return len(content)
    try:
        return os.path.getsize(content)
    except OSError as error:
        raise RowError(f"a file that cannot be read ({error.strerror})") from error
