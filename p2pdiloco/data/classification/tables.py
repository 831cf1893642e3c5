"""Reads images and labels from a hub dataset, a saved one, or Parquet.

The library `datasets` streams the rows. The images are left undecoded.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from p2pdiloco.data.cells import column_name
from p2pdiloco.data.classification.folders import class_name
from p2pdiloco.data.column_names import SPLIT_COLUMNS
from p2pdiloco.data.hub import explained, is_selection, local_files
from p2pdiloco.data.marks import mark_meaning
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, ImageRecord, ImageSource
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import IMAGE_EVALUATION_SPLITS, is_for_evaluation
from p2pdiloco.spec import DataSpec

_LABEL_COLUMNS = ("label", "labels", "class", "category", "target")
_SELECTING = (*SPLIT_COLUMNS, "is_valid", "is_test")
_HUB_FILE = re.compile(r"(zip://[^:]+::)?hf://[^:]+")


def is_saved_dataset(path: Path) -> bool:
    """Returns whether `save_to_disk` of the library `datasets` wrote the folder."""
    has_rows = (path / "state.json").exists() and (path / "dataset_info.json").exists()
    return has_rows or (path / "dataset_dict.json").exists()


def dataset_images(name: str, data: DataSpec, report: DataReport) -> ImageSource:
    """Returns the images of a dataset; `name` is a folder, or a name on the hub."""
    import datasets

    with explained(shown(name)):
        if is_saved_dataset(Path(name)):
            saved = datasets.load_from_disk(name, keep_in_memory=False)
            splits = saved if isinstance(saved, dict) else {data.split: saved}
        else:
            files = local_files(Path(name), data, report)
            load = partial(datasets.load_dataset, name, data.dataset_config, data_files=files)
            splits = dict(load(streaming=True))
            if is_selection(data.split):
                splits = {data.split: load(split=data.split)}  # Any other split may overlap it.
    return _images_of(splits, name, data, report, is_local=Path(name).exists())


def parquet_images(paths: Sequence[Path], data: DataSpec, report: DataReport) -> ImageSource:
    """Returns the images of Parquet files, whose rows are all one split."""
    import datasets

    for path in paths:
        if is_for_evaluation(path.name):
            report.warn("a file that is named like test data is trained on", shown(path))
    name = ", ".join(map(str, paths[:3]))
    files = [str(path.absolute()) for path in paths]
    with explained(shown(name)):
        rows = datasets.load_dataset("parquet", data_files=files, split="train", streaming=True)
    return _images_of({data.split: rows}, name, data, report, is_local=True)


def _images_of(
    splits: Mapping[str, Any], name: str, data: DataSpec, report: DataReport, *, is_local: bool
) -> ImageSource:
    """Returns the images of the spec's training splits, followed by those of one held-out split."""
    if data.split in splits:
        training = [data.split]
    else:
        training = [split.strip() for split in data.split.split("+")]
    if not all(split in splits for split in training):
        raise UserError(
            f"data.split: expected a split of {shown(name)} ({', '.join(splits)}), "
            f'got "{data.split}"'
        )
    candidates = [s for s in IMAGE_EVALUATION_SPLITS if s in splits and s not in training]
    held_out = candidates[:1]
    for split in splits:
        if split not in (*training, *held_out):
            report.skip(
                "a split that is neither trained on nor held out", shown(f"{name}, {split}")
            )
    tables = {
        split: _Table(splits[split], shown(f"{name}, {split}"), data, report, is_local)
        for split in (*training, *held_out)
    }
    records = (
        record
        for split, table in tables.items()
        for record in table.records(is_held_out=split in held_out)
    )
    class_names = tables[training[0]].names or ()
    return ImageSource(list(dict.fromkeys(class_names)), records)


class _Table:
    """One split of a dataset, with its columns of images and labels."""

    def __init__(
        self, rows: Any, place: str, data: DataSpec, report: DataReport, is_local: bool
    ) -> None:
        import datasets

        self._place = place
        self._report = report
        self._is_local = is_local
        with explained(place):
            features = rows.features or rows._resolve_features().features
            self._image = self._column(features, "image", data.image_column, _images(features))
            self._label = self._column(features, "label", data.label_column, _labels(features))
            self._rows = rows.select_columns([self._image, self._label])
            if isinstance(features[self._image], datasets.Image):
                self._rows = self._rows.cast_column(self._image, datasets.Image(decode=False))
        for other in sorted(set(features) - {self._image, self._label}):
            if _may_exclude_rows(column_name(other)):
                report.warn(
                    f"column {shown(other)} may say what not to learn, and is ignored", place
                )
        names = getattr(features[self._label], "names", None)
        self.names = None if names is None else [class_name(name) for name in names]

    def records(self, is_held_out: bool) -> Iterator[ImageRecord]:
        self._report.note_read(f"columns {self._image} and {self._label}", self._place)
        with explained(self._place):
            for number, row in enumerate(self._rows, 1):
                origin = f"{self._place}, row {number}"
                label = self._class_of(row[self._label])
                if label is None:
                    self._report.skip("a row without a class", origin)
                    continue
                content = self._content(row[self._image])
                if content is None:
                    self._report.skip("a row that does not contain its image", origin)
                else:
                    yield ImageRecord(content, label, origin, is_held_out)

    def _column(
        self, features: Mapping[str, Any], kind: str, named: str | None, found: list[str]
    ) -> str:
        """Returns the column that the spec names, or else the only column that was `found`.

        Raises UserError if there is no such column.
        """
        if named in features or (named is None and len(found) == 1):
            return named or found[0]
        if named:
            problem = f"no column {named!r}"
        elif found:
            problem = f"several columns of {kind}s"
        else:
            problem = f"no column of {kind}s"
        raise UserError(
            f"{self._place} has {problem}; set "
            f"data.{kind}_column to one of {shown(', '.join(features))}"
        )

    def _class_of(self, value: object) -> str | None:
        match value:
            case None | "":
                return None
            case int() if self.names is not None:  # -1 marks a row without a label
                return self.names[value] if 0 <= value < len(self.names) else None
            case int() | str():
                return class_name(str(value))
        raise UserError(
            f"{self._place}: expected one name or whole number in the column {self._label}, got "
            f"{value!r:.40}; name another in data.label_column"
        )

    def _content(self, cell: object) -> Path | bytes | None:
        """Returns an image's bytes or path, or None if the cell has no usable image.

        A dataset on the hub may not name a local file, and no dataset may name a URL outside the
        hub.
        """
        from datasets.utils.file_utils import xopen

        match cell:
            case bytes(content) | {"bytes": bytes(content)}:
                return content
            case {"path": str(path)} if self._is_local and Path(path).is_file():
                return Path(path)
            case {"path": str(path)} if _HUB_FILE.fullmatch(path):
                with xopen(path, "rb") as file:
                    return bytes(file.read())
        return None


def _may_exclude_rows(column: str) -> bool:
    """Returns whether a column is named like a row's split, or like a mark not to learn the row."""
    if column in _SELECTING:
        return True
    return column not in _LABEL_COLUMNS and mark_meaning(column) is not None


def _images(features: Mapping[str, Any]) -> list[str]:
    """Returns the columns that could hold images."""
    import datasets

    return [
        name
        for name, kind in features.items()
        if isinstance(kind, datasets.Image)
        or (isinstance(kind, dict) and "bytes" in kind)
        or getattr(kind, "dtype", None) in ("binary", "large_binary")
    ]


def _labels(features: Mapping[str, Any]) -> list[str]:
    """Returns the columns that could hold labels, preferring those of the type ClassLabel."""
    import datasets

    usual = [name for name in features if name.lower() in _LABEL_COLUMNS]
    typed = [name for name, kind in features.items() if isinstance(kind, datasets.ClassLabel)]
    return [name for name in usual if name in typed] or typed or usual
