"""Reads a spec's data as chats with pictures, one row at a time.

Pictures may also come without a table: each beside its caption, or in its class's folder.
"""

import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Literal

from p2pdiloco.data.cells import Row
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.classification.folders import class_name, is_named_like_image, split_named
from p2pdiloco.data.formats.decoding import TextDecoder
from p2pdiloco.data.formats.excerpts import EXCERPT_ROWS
from p2pdiloco.data.formats.reservoir import reservoir
from p2pdiloco.data.formats.unpacking import Archive, UnpackedSize
from p2pdiloco.data.image_chat.chat import PictureChat
from p2pdiloco.data.image_chat.references import PictureFiles
from p2pdiloco.data.image_chat.rows import PictureRowConverter, PictureShapes
from p2pdiloco.data.limits import CHUNK_BYTES, NotDataError, RowError
from p2pdiloco.data.paths import shown, skipped_lines
from p2pdiloco.data.reader import RecordReader
from p2pdiloco.data.records import DataReport, Progress, Record
from p2pdiloco.data.row_shapes.nested_rows import flat_rows
from p2pdiloco.data.sources import Source, list_sources
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import DataSpec

ROWS_SURVEYED = 200
"""The rows in a sample of the data. They are few, because each picture is decoded."""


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
                    class_name(path.parent.name)
                    if is_label
                    else _caption_text(caption, encoding, report)
                )
            except (OSError, UserError) as error:
                yield shown(picture.name), RowError(one_line(error))
            else:
                yield shown(picture.name), {"image": str(path), self.answer: text}


def list_picture_sources(data: DataSpec, base: Path, report: DataReport) -> list[Source]:
    """Returns the data files. The pictures that lie among them are read when a row names them."""
    sources = list_sources(data, base, report)
    data_files = data_files_among(sources, data)
    if sources and not data_files:
        names = shown(data.dataset or ", ".join(data.paths))
        raise UserError(
            f"{names}: there are only pictures, and no table or chats that say what to learn about "
            'them; add such a file, or classify a folder per class with task = "vision"'
            f"{skipped_lines(report)}"
        )
    return data_files


def data_files_among(sources: Sequence[Source], data: DataSpec) -> list[Source]:
    """Returns the sources that give rows, with a `PictureFolder` if it has the spec's columns."""
    files = [source for source in sources if not is_named_like_image(source.name)]
    folder = picture_folder(sources)
    if folder is None or (data.image_column, data.completion_column) != ("image", folder.answer):
        return files
    captions = {caption for _, caption in folder.pictures}
    return [folder, *(source for source in files if source not in captions)]


def read_picture_sources(
    sources: Sequence[Source],
    data: DataSpec,
    report: DataReport,
    progress: Progress | None = None,
    start: int = 0,
    *,
    side_max: int,
    marks: TemplateMarks = NO_TEMPLATE,
) -> Iterator[tuple[int, PictureChat]]:
    """Yields the chats of `sources[start:]` lazily, each paired with the index of its source.

    Pictures are scaled to a longest side of at most `side_max` pixels. Rows that are left out are
    noted in `report`. UserError is raised if most rows of a file are unusable, or if there is no
    chat at all.
    """
    shapes = PictureShapes(data, marks)
    reader = _PictureReader(data, shapes, report, progress, side_max)
    for index, chat in reader.numbered(sources, start):
        assert isinstance(chat, PictureChat)
        yield index, chat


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
    root = os.path.commonpath(list(map(_parent_of, images)))
    num_captions = sum(caption is not None for _, caption in pictures)
    if 2 * num_captions > max(len(pictures), len(others)):
        return PictureFolder("file", root, answer="caption", pictures=pictures)
    return None if others else _of_classes(images, root)


class _PictureReader(RecordReader):
    _shapes: PictureShapes

    def __init__(
        self,
        data: DataSpec,
        shapes: PictureShapes,
        report: DataReport,
        progress: Progress | None,
        side_max: int,
    ) -> None:
        super().__init__(data, shapes, report, progress)
        self._side_max = side_max
        self._folder: Path | None = None
        """The base folder of the current file's picture paths, or None if they may not be read."""

    def _read(self, source: Source) -> Iterator[Record]:
        if source.kind == "kjv":
            raise UserError("the built-in text has no pictures; name your files in data.paths")
        self._folder = _folder_of(source)
        if isinstance(source, PictureFolder):
            self._quota = source.quota
            self._split = source.split
            rows = source.rows(self._data.encoding, self._report)
            return self._from_rows(rows, shown(source.name), "a folder of pictures")
        return super()._read(source)

    def _archive(
        self, archive: Archive, place: str, size: UnpackedSize, layers: tuple[str, ...]
    ) -> Iterator[Record]:
        self._folder = None
        return super()._archive(archive, place, size, layers)

    def _from_rows(self, rows: Iterable[Row], place: str, how: str) -> Iterator[Record]:
        self._has_rows = True
        files = PictureFiles(self._folder, self._side_max, self._report.picture_paths)
        rows = flat_rows(rows, self._shapes, self._report)
        if self._quota:
            scanned = islice(rows, EXCERPT_ROWS)
            rows = reservoir(scanned, lambda row: (row, 1), self._quota.share * ROWS_SURVEYED)
        converter = PictureRowConverter(self._shapes, files, self._report, place, how)
        return self._converted(rows, converter.records)

    def _check_plain_text(self, head: str, place: str) -> None:
        raise NotDataError(place, "plain text, and not chats or a table with the expected columns")


def _folder_of(source: Source) -> Path | None:
    """Returns the folder of a local file or dataset, and None for data on the hub."""
    path = Path(source.name)
    if source.kind == "file":
        return path.parent
    return path if source.kind == "slice" and path.is_dir() else None


def _of_classes(images: Sequence[Source], root: str) -> PictureFolder | None:
    """Returns the table of pictures whose folders are classes, or None if they are not."""
    by_folder = defaultdict[Path, list[Source]](list)
    for image in images:
        by_folder[Path(_parent_of(image))].append(image)
    if Path(root) in by_folder:
        return None
    folders = list(by_folder)
    classes = {each.name for each in folders}
    if len(classes) < 2 or all(map(split_named, classes)):
        return None
    # The classes must share one parent, apart from folders of splits such as `train`. Otherwise
    # either level of folders could be the classes.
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


def _parent_of(source: Source) -> str:
    return os.path.dirname(os.path.abspath(source.name))


def _stem(source: Source) -> str:
    return os.path.splitext(source.name)[0]


def _caption_text(caption: Source | None, encoding: str | None, report: DataReport) -> str:
    if caption is None:
        raise UserError("no text file of the picture's name has its caption")
    if caption.num_bytes > CHUNK_BYTES:
        raise UserError(f"its caption has more than {CHUNK_BYTES:,} bytes")
    with open(caption.name, "rb") as file:
        return "".join(TextDecoder(shown(caption.name), encoding, report).chunks(file)).strip()
