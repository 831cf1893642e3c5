"""Reads pictures that come without a table: each beside its caption, or in its class's folder."""

import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from p2pdiloco.data.cells import Row
from p2pdiloco.data.classification.folders import class_name, is_named_like_image, split_named
from p2pdiloco.data.formats.decoding import TextDecoder
from p2pdiloco.data.limits import CHUNK_BYTES, RowError
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sources import Source
from p2pdiloco.errors import UserError, one_line

_CAPTION_ENDINGS = (".txt", ".caption")
_CAPTION_FOLDERS = ("caption", "captions")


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
    images = [each for each in files if is_named_like_image(each.name)]
    if not images:
        return None
    pictures = tuple((each, _caption_of(each, texts)) for each in images)
    root = os.path.commonpath(list(map(_folder, images)))
    num_captions = sum(caption is not None for _, caption in pictures)
    if 2 * num_captions > max(len(pictures), len(others)):
        return PictureFolder("file", root, answer="caption", pictures=pictures)
    return None if others else _of_classes(images, root)


def _of_classes(images: Sequence[Source], root: str) -> PictureFolder | None:
    """Returns the table of pictures whose folders are classes, or None if they are not."""
    by_folder = defaultdict[Path, list[Source]](list)
    for image in images:
        by_folder[Path(_folder(image))].append(image)
    if Path(root) in by_folder:
        return None
    folders = list(by_folder)
    classes = {each.name for each in folders}
    if len(classes) < 2 or all(map(split_named, classes)):
        return None
    # In folders within folders, either level could be the class. The level of splits is none.
    parents = {
        each.parent.parent if split_named(each.parent.name) else each.parent for each in folders
    }
    if len(parents) > 1:
        return None
    pictures = tuple((image, None) for each in folders for image in by_folder[each])
    return PictureFolder("file", root, answer="label", pictures=pictures)


def _caption_of(picture: Source, texts: dict[str, Source]) -> Source | None:
    """Finds the text of the picture's name: beside it, or in a folder `captions` beside its own."""
    stem = Path(_stem(picture))
    parallel = (str(stem.parent.parent / folder / stem.name) for folder in _CAPTION_FOLDERS)
    names = (_stem(picture), picture.name, f"{_stem(picture)}.gt", *parallel)
    return next((texts[name] for name in names if name in texts), None)


def _folder(source: Source) -> str:
    return os.path.dirname(os.path.abspath(source.name))


def _stem(source: Source) -> str:
    return os.path.splitext(source.name)[0]


def _text(caption: Source | None, encoding: str | None, report: DataReport) -> str:
    if caption is None:
        raise UserError("no text file of the picture's name has its caption")
    if caption.num_bytes > CHUNK_BYTES:
        raise UserError(f"its caption has more than {CHUNK_BYTES:,} bytes")
    with open(caption.name, "rb") as file:
        return "".join(TextDecoder(shown(caption.name), encoding, report).chunks(file)).strip()
