"""A picture of any usual kind becomes an upright, scaled JPEG without metadata."""

import io
import struct
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageCms, JpegImagePlugin

from p2pdiloco.data.image_chat.chat import Picture, load_picture
from p2pdiloco.data.limits import PICTURE_BYTES_MAX, RowError

RED = (255, 0, 0)
BLUE = (0, 0, 255)


def encoded(image: Image.Image, kind: str, **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def colour_at(picture: Picture, x: int, y: int) -> list[int]:
    pixels = np.asarray(Image.open(io.BytesIO(picture.jpeg)))
    assert pixels.shape == (picture.height, picture.width, 3)
    return [int(value) for value in pixels[y, x]]


@pytest.mark.parametrize(
    ("mode", "colour", "kind", "expected"),
    [
        ("RGB", RED, "WEBP", RED),
        ("CMYK", (0, 255, 255, 0), "JPEG", RED),
        ("L", 100, "JPEG", (100, 100, 100)),
        ("1", 1, "TIFF", (255, 255, 255)),
        ("I;16", 32768, "PNG", (128, 128, 128)),
        ("P", RED, "GIF", RED),
        ("RGBA", (0, 0, 0, 0), "PNG", (255, 255, 255)),
        ("RGBA", (255, 0, 0, 128), "WEBP", (255, 127, 127)),
        ("LA", (0, 0), "PNG", (255, 255, 255)),
    ],
)
def test_every_kind_of_picture_keeps_its_colour(
    mode: str, colour: Any, kind: str, expected: tuple[int, int, int]
) -> None:
    picture = load_picture(encoded(Image.new(mode, (96, 64), colour), kind), 16)
    assert colour_at(picture, 8, 5) == pytest.approx(expected, abs=4)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP", "TIFF"])
def test_a_photo_is_turned_upright_before_it_is_scaled(kind: str) -> None:
    image = Image.new("RGB", (640, 320), BLUE)
    image.paste(RED, (0, 0, 320, 320))
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6  # The left edge is the top.
    picture = load_picture(encoded(image, kind, exif=exif), 64)
    assert (picture.width, picture.height) == (32, 64)
    assert colour_at(picture, 16, 8) == pytest.approx(RED, abs=6)
    assert colour_at(picture, 16, 56) == pytest.approx(BLUE, abs=6)


@pytest.mark.parametrize(
    ("size", "expected"), [((28, 20), (28, 20)), ((300, 900), (20, 60)), ((990, 10), (60, 1))]
)
def test_a_picture_is_scaled_down_and_never_enlarged(
    size: tuple[int, int], expected: tuple[int, int]
) -> None:
    picture = load_picture(encoded(Image.new("RGB", size), "JPEG"), 60)
    assert Image.open(io.BytesIO(picture.jpeg)).size == expected


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_metadata_leaves_no_trace_in_the_jpeg(kind: str) -> None:
    image = Image.new("RGB", (40, 30), RED)
    exif = Image.Exif()
    exif[ExifTags.Base.Artist] = "secret"
    exif.get_ifd(ExifTags.IFD.GPSInfo)[ExifTags.GPS.GPSLatitude] = (52.0, 31.0, 12.0)
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    original = encoded(image, kind, exif=exif, xmp=b"secret", comment="secret", icc_profile=profile)
    assert b"secret" in original

    picture = load_picture(original, 512)

    assert picture.digest == load_picture(encoded(image, kind), 512).digest
    written = Image.open(io.BytesIO(picture.jpeg))
    assert isinstance(written, JpegImagePlugin.JpegImageFile)
    assert [(name, content[:4]) for name, content in written.applist] == [("APP0", b"JFIF")]


def test_different_pictures_have_different_digests() -> None:
    files = [encoded(Image.new("RGB", (8, 8), colour), "PNG") for colour in (RED, BLUE)]
    assert load_picture(files[0], 8).digest != load_picture(files[1], 8).digest


def test_too_many_pixels_are_refused_from_the_header_alone() -> None:
    png = encoded(Image.new("RGB", (1, 1)), "PNG")
    header = b"IHDR" + struct.pack(">II", 10_000, 10_000) + png[24:29]
    huge = png[:12] + header + struct.pack(">I", zlib.crc32(header)) + png[33:]
    with pytest.raises(RowError, match="more than 89,478,485 pixels"):
        load_picture(huge, 512)


def test_too_large_a_file_is_refused_before_it_is_opened(tmp_path: Path) -> None:
    path = tmp_path / "scan.tiff"
    with path.open("wb") as file:
        file.truncate(PICTURE_BYTES_MAX + 1)
    with pytest.raises(RowError, match="more than 67,108,864 bytes"):
        load_picture(path, 512)
