"""Reads images and labels from a hub dataset, a saved one, or Parquet.

The library `datasets` streams the rows. The images are left undecoded.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from p2pdiloco.data.cells import column_name
from p2pdiloco.data.classification.folders import class_name
from p2pdiloco.data.column_names import SPLIT_COLUMNS
from p2pdiloco.data.hub import explained, is_selection, local_files
from p2pdiloco.data.marks import mark_meaning, read_marks
from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport, ImageRecord, ImageSource
from p2pdiloco.data.row_splits import flagged_split, split_of_row, unsettled_column
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import (
    EVALUATION_SPLITS,
    TRAIN,
    preferred_first,
    split_named,
    splits_of_files,
)
from p2pdiloco.spec import DataSpec

_LABEL_COLUMNS = ("label", "labels", "class", "category", "target")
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
    """Returns the images of Parquet files, whose names may assign them to splits."""
    import datasets

    splits = splits_of_files(paths)
    files = defaultdict[str, list[str]](list)
    for path in paths:
        split = splits.get(path)
        files[split if split in EVALUATION_SPLITS else TRAIN].append(str(path.absolute()))
    name = ", ".join(map(str, paths[:3]))
    with explained(shown(name)):
        tables = {
            data.split if split == TRAIN else split: datasets.load_dataset(
                "parquet", data_files=names, split="train", streaming=True
            )
            for split, names in files.items()
        }
    return _images_of(tables, name, data, report, is_local=True)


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
    others = {split_named(split): split for split in splits if split not in training}
    held_out = [others[split] for split in preferred_first(others)[:1]]
    for split in splits:
        if split not in (*training, *held_out):
            report.note_split(split, shown(name))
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
            unused = [name for name in features if name not in (self._image, self._label)]
            self._split_column = column_name(data.split_column or "")
            self._split_columns = [] if data.split == "all" else self._columns_of_splits(unused)
            self._marks = [name for name in unused if _may_mark(column_name(name))]
            self._features = features
            used = [self._image, self._label, *self._split_columns, *self._marks]
            self._rows = rows.select_columns(used)
            if isinstance(features[self._image], datasets.Image):
                self._rows = self._rows.cast_column(self._image, datasets.Image(decode=False))
        left_out = (name for name in features if name not in used)
        report.note_roles(dict.fromkeys(left_out, "left out"))
        names = getattr(features[self._label], "names", None)
        self.names = None if names is None else [class_name(name) for name in names]

    def records(self, is_held_out: bool) -> Iterator[ImageRecord]:
        self._report.note_read(f"columns {self._image} and {self._label}", self._place)
        with explained(self._place):
            other_splits = [] if is_held_out else self._other_splits()
            for number, row in enumerate(self._rows, 1):
                origin = f"{self._place}, row {number}"
                split = self._split_of(row)
                if split in other_splits[1:]:  # Only the first of them is held out.
                    self._report.note_split(split, origin)
                    continue
                marks = read_marks({column_name(name): row[name] for name in self._marks})
                if not all(marks.values()):
                    self._report.skip("a row that is marked not to be learnt", origin)
                    continue
                label = self._class_of(row[self._label])
                if label is None:
                    self._report.skip("a row without a class", origin)
                    continue
                content = self._content(row[self._image])
                if content is None:
                    self._report.num_rows += 1
                    self._report.skip_bad_row("a row that does not contain its image", origin)
                else:
                    yield ImageRecord(content, label, origin, is_held_out or split in other_splits)

    def _columns_of_splits(self, unused: Sequence[str]) -> list[str]:
        """Returns the columns that name splits. Raises UserError for a flag such as `is_valid`."""
        known = (*SPLIT_COLUMNS, self._split_column)
        for name in map(column_name, unused):
            if flagged_split(name) and name not in known:
                raise unsettled_column(name)
        return [name for name in unused if column_name(name) in known]

    def _other_splits(self) -> list[str]:
        """Returns the evaluation splits that the rows name, beginning with the one to hold out.

        The list is empty if no row would be left for training.
        """
        if not self._split_columns:
            return []
        splits = set(map(self._split_of, self._rows.select_columns(self._split_columns)))
        return preferred_first(splits) if TRAIN in splits else []

    def _split_of(self, row: Mapping[str, Any]) -> str:
        cells = {}
        for name in self._split_columns:
            names = dict(enumerate(getattr(self._features[name], "names", ())))
            cells[name] = names.get(row[name]) if names else row[name]
        return split_of_row((self._place, cells), (), self._split_column) or TRAIN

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


def _may_mark(column: str) -> bool:
    """Returns whether a column is named like a mark not to learn the row."""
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
