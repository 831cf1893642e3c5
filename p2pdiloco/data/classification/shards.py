"""Writes images as one held-out shard and many training shards, each a sample of all classes.

The images first go to a temporary `Spool`, while a `_Census` numbers and counts their classes. A
quota of each class is then held out for evaluation, and the rest is divided among the training
shards. In the spool, a row's label is the census's number. In a shard, it is the index of the class
among the model's outputs, which is known only once all images are read.

The file format is that of `sharding/shards.py`. The header holds the height and the width. A row is
the index of the class as a little-endian uint32, followed by a PNG.
"""

import io
import math
import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryFile

import numpy as np
from PIL import Image

from p2pdiloco.data.classification.folders import LAYOUT, in_order
from p2pdiloco.data.classification.reader import PreparedImage
from p2pdiloco.data.paths import shown, skipped_lines
from p2pdiloco.data.records import DataReport, ImageExample
from p2pdiloco.data.sharding.shards import SHARDS_MAX, ShardFile
from p2pdiloco.data.sharding.spool import Spool
from p2pdiloco.data.sharding.stream import RowStream
from p2pdiloco.errors import StoreError, UserError
from p2pdiloco.spec import CLASSES_MAX, IMAGE_SIZE_MAX
from p2pdiloco.spec.files import HELD_OUT_SHARD, shard_name

SHARD_BYTES = 1 << 23
"""The intended size of a shard, about 100 photos of 224 pixels. A node needs one shard for its
first step."""

DATA_BYTES_MAX = SHARDS_MAX << 27
"""The most bytes of scaled images. This keeps a shard, which is assembled in memory, within about
128 MB."""

HELD_OUT_SHARE = 0.1
HELD_OUT_IMAGES_MAX = 1024
HELD_OUT_BYTES_MAX = 1 << 24
"""The limits on the held-out images, which every node downloads. One image of each class is held
out even if that exceeds them."""

_LABEL = struct.Struct("<I")
_HELD_OUT_FLAG = 1 << 31
"""In the spool, this bit of the label marks an image that the dataset itself holds out."""


@dataclass(frozen=True, slots=True)
class ImageSummary:
    """Counts of the images and shards that were written."""

    counts: dict[str, int]
    """The training images of each class, in the order of the model's outputs."""
    num_held_out: int
    num_shards: int

    @property
    def num_images(self) -> int:
        return sum(self.counts.values())


class ImageShard(ShardFile[ImageExample]):
    """A shard of images that all have one size."""

    MAGIC = b"P2PDIMG1"

    def _accept(self, form: tuple[int, int], row_sizes: list[int]) -> None:
        if not all(0 < side <= IMAGE_SIZE_MAX for side in form) or min(row_sizes) <= _LABEL.size:
            raise ValueError("invalid image or row size")
        self._height, self._width = form

    def _decode(self, row: bytes) -> ImageExample:
        try:
            image = Image.open(io.BytesIO(row[_LABEL.size :]), formats=["PNG"])
            if (image.height, image.width, image.mode) != (self._height, self._width, "RGB"):
                raise ValueError("it has another size than its shard says")
            return ImageExample(np.asarray(image), _label_of(row))
        except Exception as error:  # Pillow raises nearly anything for invalid bytes.
            raise StoreError(
                f"an image of the run cannot be decoded ({error}); tell the run's owner"
            ) from error


class ImageStream(RowStream[ImageExample]):
    """A node's stream of images from the shards that it holds."""

    shard_type = ImageShard


@dataclass(frozen=True, slots=True)
class Classes:
    """The classes as far as they are known before the images are read."""

    names: Sequence[str]
    are_fixed: bool
    """Whether `names` are the model's outputs, and no other class may occur. Otherwise the outputs
    are the classes that have images to train on."""
    reorder: Callable[[list[str]], list[str]] = list
    """A function that may reorder the classes that were found."""


def write_image_shards(
    images: Iterable[PreparedImage],
    classes: Classes,
    size: tuple[int, int],
    folder: Path,
    report: DataReport,
) -> ImageSummary:
    """Writes the shards. `size` is height and width. Equal input gives equal bytes."""
    census = _Census(classes)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with TemporaryFile(dir=folder) as file:
            spool = Spool(file, census.rows(images))
            # The spool has consumed all images by now, so the census is complete.
            names = census.outputs(report)
            quotas = census.quotas(names, spool, report)
            held_out = _hold_out(spool, quotas)
            return _ShardWriter(census, names, size, folder).write_all(spool, held_out, report)
    except OSError as error:
        raise UserError(
            f"the images cannot be written to {folder} ({error}); make room for up to "
            f"{6 * size[0] * size[1]:,} bytes per image, or choose another directory"
        ) from error


class _Census:
    """Numbers the classes as they occur, and counts their images."""

    def __init__(self, classes: Classes) -> None:
        self._classes = classes
        self.numbers = {name: number for number, name in enumerate(classes.names)}
        self.counts = Counter[int]()
        """The number of rows of each label in the spool."""

    def rows(self, images: Iterable[PreparedImage]) -> Iterator[bytes]:
        """Yields each image as a row for the spool, and counts it."""
        num_bytes = 0
        for image in images:
            label = self._number_of(image)
            if image.is_held_out:
                label |= _HELD_OUT_FLAG
            self.counts[label] += 1
            num_bytes += len(image.png)
            if num_bytes > DATA_BYTES_MAX:
                raise UserError(
                    f"the scaled images take more than {DATA_BYTES_MAX >> 30} GiB; use fewer images"
                )
            yield _LABEL.pack(label) + image.png

    def outputs(self, report: DataReport) -> list[str]:
        """Returns the classes of the model's outputs. Raises UserError if too few have images.

        Classes without a training image are noted in the report.
        """
        given = self._classes
        all_names = [*given.names, *in_order(self.numbers.keys() - set(given.names))]
        found = [name for name in all_names if self.counts[self.numbers[name]]]
        if not found or (len(found) < 2 and not given.are_fixed):
            what = f"only the class {shown(found[0])} has" if found else "no class has"
            raise UserError(
                f"{what} images to train on; expected two or more classes, with {LAYOUT}"
                f"{skipped_lines(report)}"
            )
        for name in all_names:
            if self.counts[self.numbers[name]]:
                continue
            if given.are_fixed:
                report.warn("a class has no image to train on", shown(name))
            else:
                report.skip("a class without an image to train on", shown(name))
        return all_names if given.are_fixed else given.reorder(found)

    def quotas(self, names: Sequence[str], spool: Spool, report: DataReport) -> dict[int, int]:
        """Returns how many rows of each label to hold out.

        If the dataset itself holds out no image of a class, some of its training images are taken.
        All quotas shrink in proportion to fit the limits, but never below one image.
        """
        # This many rows of the mean size fit the limit in bytes.
        num_fitting = HELD_OUT_BYTES_MAX * spool.num_rows // spool.num_bytes
        room = min(HELD_OUT_IMAGES_MAX, num_fitting)
        wanted: dict[int, float] = {}
        for name in names:
            label = self.numbers[name]
            held_out_label = label | _HELD_OUT_FLAG
            if self.counts[held_out_label]:
                wanted[held_out_label] = self.counts[held_out_label]
            elif self.counts[label] > 1:
                wanted[label] = HELD_OUT_SHARE * self.counts[label]
            elif self.counts[label]:
                report.warn("a class has only one image, so none is held out", shown(name))
        if not wanted:
            raise UserError(
                "there is too little data: a class needs two images, since one is held out to "
                "measure the accuracy"
            )
        share = min(1.0, room / sum(wanted.values()))
        return {label: max(1, round(share * count)) for label, count in wanted.items()}

    def _number_of(self, image: PreparedImage) -> int:
        if image.label not in self.numbers and self._classes.are_fixed:
            known = self._classes.names
            listed = shown(", ".join(known[:20]))
            if len(known) > 20:
                listed += ", ..."
            raise UserError(
                f"{image.origin}: the run has no class {image.label!r}; expected one of {listed}. "
                "Rename or remove it"
            )
        number = self.numbers.setdefault(image.label, len(self.numbers))
        if len(self.numbers) > CLASSES_MAX:
            raise UserError(f"the data has more than {CLASSES_MAX:,} classes; use fewer classes")
        return number


def _hold_out(spool: Spool, quotas: Mapping[int, int]) -> list[bytes]:
    """Returns the held-out rows: for each label, the distinct rows with the smallest digests.

    The rows lose `_HELD_OUT_FLAG`, and are ordered so that every prefix has the classes in
    proportion.
    """
    chosen: dict[int, dict[bytes, bytes]] = defaultdict(dict)
    for row in spool:
        label = _label_of(row)
        quota = quotas.get(label)
        if not quota:
            continue
        png_digest = blake2b(row[_LABEL.size :], digest_size=16).digest()
        chosen[label][png_digest] = row
        # Pruning only at twice the quota bounds the memory without a sort for every row.
        if len(chosen[label]) > 2 * quota:
            chosen[label] = dict(sorted(chosen[label].items())[:quota])
    # Sorting by the relative rank within each class interleaves the classes evenly.
    ranked = [
        ((rank + 0.5) / quotas[label], digest, _relabelled(row, label & ~_HELD_OUT_FLAG))
        for label, rows in chosen.items()
        for rank, (digest, row) in enumerate(sorted(rows.items())[: quotas[label]])
    ]
    return [row for _, _, row in sorted(ranked)]


class _ShardWriter:
    """Writes the shards, with the classes numbered as the model's outputs are."""

    def __init__(
        self, census: _Census, names: Sequence[str], size: tuple[int, int], folder: Path
    ) -> None:
        self._census = census
        self._names = names
        self._size = size
        self._folder = folder
        self._outputs = {census.numbers[name]: index for index, name in enumerate(names)}

    def write_all(self, spool: Spool, held_out: list[bytes], report: DataReport) -> ImageSummary:
        """Writes the held-out shard and the training shards.

        Rows that the dataset itself holds out are never trained on: their label still has
        `_HELD_OUT_FLAG`, and so is not in `_outputs`.
        """
        self._write(HELD_OUT_SHARD, held_out)
        excluded = self._excluded(spool, held_out, report)
        num_bytes = sum(len(row) for row in spool if _label_of(row) in self._outputs)
        num_samples = min(SHARDS_MAX, math.ceil(num_bytes / SHARD_BYTES))
        num_shards = 0
        counts = Counter[int]()
        for index in range(num_samples):
            sample = spool.sample(index, num_samples)
            rows = [
                row for row in sample if _label_of(row) in self._outputs and row not in excluded
            ]
            if rows:
                self._write(shard_name(num_shards), rows)
                counts.update(map(_label_of, rows))
                num_shards += 1
        by_name = {name: counts[self._census.numbers[name]] for name in self._names}
        return ImageSummary(by_name, len(held_out), num_shards)

    def _excluded(self, spool: Spool, held_out: list[bytes], report: DataReport) -> set[bytes]:
        """Returns the rows that are not trained on: the held-out rows, and so their copies too.

        A class that has no other rows keeps them for training.
        """
        candidates = set(held_out)
        lost = Counter(_label_of(row) for row in spool if row in candidates)
        emptied = {label for label, count in lost.items() if count == self._census.counts[label]}
        for label in sorted(emptied):
            name = shown(self._names[self._outputs[label]])
            report.warn("a class has only copies of its held-out images to train on", name)
        return {row for row in candidates if _label_of(row) not in emptied}

    def _write(self, name: str, rows: list[bytes]) -> None:
        numbered = [_relabelled(row, self._outputs[_label_of(row)]) for row in rows]
        ImageShard.write(self._folder / name, self._size, numbered)


def _label_of(row: bytes) -> int:
    return int(_LABEL.unpack_from(row)[0])


def _relabelled(row: bytes, label: int) -> bytes:
    return _LABEL.pack(label) + row[_LABEL.size :]
