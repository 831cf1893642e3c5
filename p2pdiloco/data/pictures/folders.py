"""Reads pictures that come without a table: each beside its caption, or in its class's folder."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from p2pdiloco.data.cells import Row
from p2pdiloco.data.formats.decoding import TextDecoder
from p2pdiloco.data.images.folders import class_name, is_named_like_image
from p2pdiloco.data.limits import CHUNK_BYTES, RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sources import Source
from p2pdiloco.errors import UserError, one_line

_CAPTION_ENDINGS = (".txt", ".caption")


@dataclass(frozen=True, slots=True, kw_only=True)
class PictureFolder(Source):
    """Stands for a table that has the column `image`, and the column that `answer` names."""

    answer: Literal["caption", "label"]
    pictures: tuple[tuple[Source, Source | None], ...]
    """Each picture, and the file of its caption."""

    def rows(self, encoding: str | None, report: DataReport) -> Iterator[Row]:
        for picture, caption in self.pictures:
            path = Path(os.path.abspath(picture.name))
            try:
                is_label = self.answer == "label"
                text = (
                    class_name(path.parent.name) if is_label else _text(caption, encoding, report)
                )
            except (OSError, UserError) as error:
                yield shown(picture.name), RowError(one_line(error))
            else:
                yield shown(picture.name), {"image": str(path), self.answer: text}


def picture_folder(sources: Sequence[Source]) -> PictureFolder | None:
    """Returns the table that these files imply, or None if they have neither layout.

    Most pictures and most other files must pair up, or else there may be no other files.
    """
    files = [each for each in sources if each.kind == "file"]
    others = [each for each in files if not is_named_like_image(each.name)]
    texts = {_stem(each): each for each in others if each.name.lower().endswith(_CAPTION_ENDINGS)}
    pictures = tuple(
        (each, texts.get(_stem(each)) or texts.get(each.name))
        for each in files
        if is_named_like_image(each.name)
    )
    folders = {os.path.dirname(os.path.abspath(each.name)) for each, _ in pictures}
    if not folders:
        return None
    root = os.path.commonpath(list(folders))
    num_captions = sum(caption is not None for _, caption in pictures)
    if 2 * num_captions > max(len(pictures), len(others)):
        return PictureFolder("file", root, answer="caption", pictures=pictures)
    if not others and root not in folders and len(set(map(os.path.basename, folders))) > 1:
        return PictureFolder("file", root, answer="label", pictures=pictures)
    return None


def _stem(source: Source) -> str:
    return os.path.splitext(source.name)[0]


def _text(caption: Source | None, encoding: str | None, report: DataReport) -> str:
    if caption is None:
        raise UserError("no text file of the picture's name has its caption")
    if caption.num_bytes > CHUNK_BYTES:
        raise UserError(f"its caption has more than {CHUNK_BYTES:,} bytes")
    with open(caption.name, "rb") as file:
        return "".join(TextDecoder(shown(caption.name), encoding, report).chunks(file)).strip()
