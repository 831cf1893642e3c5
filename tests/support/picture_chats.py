"""Reads a spec's chats with pictures in one call."""

from collections.abc import Iterator
from pathlib import Path

from p2pdiloco.data.image_chat.chat import PictureChat
from p2pdiloco.data.image_chat.reader import list_picture_sources, read_picture_sources
from p2pdiloco.data.records import DataReport
from p2pdiloco.spec import DataSpec


def read_picture_chats(
    data: DataSpec, base: Path, report: DataReport, *, side_max: int
) -> Iterator[PictureChat]:
    sources = list_picture_sources(data, base, report)
    for _, chat in read_picture_sources(sources, data, report, side_max=side_max):
        yield chat
