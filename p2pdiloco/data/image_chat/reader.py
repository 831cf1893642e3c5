"""Reads a spec's data as chats with pictures, one row at a time."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path

from p2pdiloco.data.cells import Row
from p2pdiloco.data.chat.template_marks import NO_TEMPLATE, TemplateMarks
from p2pdiloco.data.classification.folders import is_named_like_image
from p2pdiloco.data.formats.excerpts import EXCERPT_ROWS
from p2pdiloco.data.formats.reservoir import reservoir
from p2pdiloco.data.formats.unpacking import Archive, UnpackedSize
from p2pdiloco.data.image_chat.chat import PictureChat
from p2pdiloco.data.image_chat.folders import PictureFolder, picture_folder
from p2pdiloco.data.image_chat.references import PictureFiles
from p2pdiloco.data.image_chat.rows import PictureRowConverter, PictureShapes
from p2pdiloco.data.limits import NotDataError
from p2pdiloco.data.paths import shown, skipped_lines
from p2pdiloco.data.reader import RecordReader
from p2pdiloco.data.records import DataReport, Progress, Record
from p2pdiloco.data.row_shapes.nested_rows import flat_rows
from p2pdiloco.data.sources import Source, list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

ROWS_SURVEYED = 200
"""The rows in a sample of the data. They are few, because each picture is decoded."""


def read_picture_chats(
    data: DataSpec,
    base: Path,
    report: DataReport,
    progress: Progress | None = None,
    *,
    side_max: int,
) -> Iterator[PictureChat]:
    """Yields the chats lazily, in file order. The spec's relative paths begin at `base`.

    Pictures are scaled to a longest side of at most `side_max` pixels. Rows that are left out are
    noted in `report`. UserError is raised if most rows of a file are unusable, or if there is no
    chat at all.
    """
    sources = list_picture_sources(data, base, report)
    for _, chat in read_picture_sources(sources, data, report, progress, side_max=side_max):
        yield chat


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
    """Like `read_picture_chats` for `sources[start:]`, with the index of each chat's source."""
    shapes = PictureShapes(data, marks)
    reader = _PictureReader(data, shapes, report, progress, side_max)
    for index, chat in reader.numbered(sources, start):
        assert isinstance(chat, PictureChat)
        yield index, chat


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
