"""Reads the vision task's images, and scales them to the model's size.

See docs/how-to/vision.md.
"""

import io
import os
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median_low

from PIL import Image

from p2pdiloco.data.classification.decoding import decode_image
from p2pdiloco.data.classification.folders import (
    LAYOUT,
    expand,
    folder_images,
    glance,
    has_metadata,
    is_named_like_image,
    sifted,
)
from p2pdiloco.data.classification.tables import dataset_images, is_saved_dataset, parquet_images
from p2pdiloco.data.limits import RowError
from p2pdiloco.data.paths import locate, shown, skipped_lines
from p2pdiloco.data.records import Change, DataReport, ImageRecord, ImageSource, Pixels, Progress
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

DECODING_THREADS_MAX = 4
"""The most threads that decode images. Each holds a whole photo, and Pillow lets them run in
parallel."""

CHUNK_IMAGES = 32
"""The number of images that are decoded together before they are yielded."""

SIZE_SAMPLE_IMAGES = 32
"""The number of images from which the usual size of all is estimated."""

Resize = Callable[[Image.Image], Pixels]


@dataclass(frozen=True, slots=True)
class PreparedImage:
    """An image at the model's size, as a PNG without metadata."""

    png: bytes
    label: str
    origin: str
    is_held_out: bool


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The result of preparing one image in a worker thread."""

    png: bytes | None
    remark: str | None
    """The reason why there is no PNG, or else how the image is changed, if any."""
    format: str = ""


def open_images(
    data: DataSpec, base: Path, report: DataReport, known: Collection[str] = ()
) -> ImageSource:
    """Finds the images of a spec, whose relative paths begin at `base`."""
    if data.dataset is not None and locate(data.dataset, base) is None:
        if data.dataset.startswith(("/", ".", "~")):
            raise UserError(
                f"data.dataset: {shown(data.dataset)}: no such folder; correct the path"
            )
        return dataset_images(data.dataset, data, report)
    patterns = [data.dataset] if data.dataset else data.paths
    paths = expand(patterns, base)
    endings = glance(paths)
    if all(path.is_file() and path.suffix.lower() == ".parquet" for path in paths):
        kept, _ = sifted(patterns, base, report)
        return parquet_images(kept, data, report)
    is_table = endings[".parquet"] > endings[""] or data.label_column or data.image_column
    if len(paths) == 1 and (is_table or is_saved_dataset(paths[0]) or has_metadata(paths[0])):
        return dataset_images(str(paths[0].absolute()), data, report)
    if not any(path.is_dir() for path in paths):
        raise UserError(
            f"{shown(paths[0])} is not a folder; name Parquet files, or a folder that has "
            f"{LAYOUT}. Unpack an archive first"
        )
    if data.split != "train":
        raise UserError(
            f'data.split "{data.split}" is for datasets; remove it, and name the folder of that '
            "split in data.paths"
        )
    kept, private = sifted(patterns, base, report)
    return folder_images(kept, report, known, private)


def prepare_images(
    source: ImageSource, resize: Resize, report: DataReport, progress: Progress | None = None
) -> Iterator[PreparedImage]:
    """Yields the usable images in the source's order, and notes the others in `report`."""
    done_bytes = 0
    num_threads = min(DECODING_THREADS_MAX, os.process_cpu_count() or 1)
    with ThreadPoolExecutor(num_threads) as threads:
        while chunk := list(islice(source.records, CHUNK_IMAGES)):
            with warnings.catch_warnings(action="ignore"):  # Pillow warns of odd metadata.
                outcomes = list(threads.map(partial(_prepare, resize), chunk))
            for record, outcome in zip(chunk, outcomes, strict=True):
                # Any other file in a class's folder is no image that was meant to be learnt.
                content = record.content
                is_row = isinstance(content, bytes) or is_named_like_image(content.name)
                report.num_rows += is_row
                if outcome.png is None:
                    skip = report.skip_bad_row if is_row else report.skip
                    skip(str(outcome.remark), record.origin)
                    continue
                report.note_read(outcome.format, record.origin)
                if outcome.remark:
                    report.note([Change(outcome.remark)], record.origin)
                yield PreparedImage(outcome.png, record.label, record.origin, record.is_held_out)
            if progress:
                done_bytes += sum(map(_num_bytes, chunk))
                progress(done_bytes, None)


def usual_side(data: DataSpec, base: Path) -> int:
    """Returns the median length of the longer side of the first images, in pixels."""
    report = DataReport()
    sides = []
    for record in open_images(data, base, report, data.classes).records:
        try:
            with warnings.catch_warnings(action="ignore"):
                sides.append(max(decode_image(record.content, record.origin).image.size))
        except RowError as error:
            report.skip(str(error), record.origin)
        if len(sides) == SIZE_SAMPLE_IMAGES:
            break
    if not sides:
        raise no_images(data.paths or [str(data.dataset)], report)
    return median_low(sides)


def no_images(names: Sequence[str], report: DataReport) -> UserError:
    """Returns the error for data in which no image could be used."""
    return UserError(
        f"{shown(', '.join(names))}: there is no image to train on; expected {LAYOUT}"
        f"{skipped_lines(report)}"
    )


def _prepare(resize: Resize, record: ImageRecord) -> _Outcome:
    try:
        decoded = decode_image(record.content, record.origin)
    except RowError as error:
        return _Outcome(None, str(error))
    png = io.BytesIO()
    Image.fromarray(resize(decoded.image)).save(png, "PNG", compress_level=3)
    return _Outcome(png.getvalue(), decoded.caveat, decoded.format)


def _num_bytes(record: ImageRecord) -> int:
    if isinstance(record.content, bytes):
        return len(record.content)
    with suppress(OSError):
        return record.content.stat().st_size
    return 0
