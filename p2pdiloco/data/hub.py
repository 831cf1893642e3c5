"""Finds a dataset's files with `datasets`, and opens them for streaming.

The rows are parsed by this package, because `datasets` makes a row of every line of a text file,
and turns the CSV cells "NA" and "007" into null and 7.
"""

import glob
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, cast

from p2pdiloco.data.cells import Row
from p2pdiloco.data.formats.arrow_rows import BATCH_ROWS, RowValues
from p2pdiloco.data.paths import shown, skipped_lines, without_private
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.files.splits import EVALUATION_SPLITS, split_named
from p2pdiloco.spec import DataSpec

if TYPE_CHECKING:
    from huggingface_hub import HfFileSystem

RETRIES = 14
RETRY_PAUSE_MAX_S = 30.0
"""The longest pause between retries. Pauses double from one second, so all retries together take
five minutes. A server's `Retry-After` takes precedence."""


def dataset_files(name: str, data: DataSpec) -> list[str]:
    """Returns the paths or URLs of the files in the spec's configuration and split.

    For a slice, it returns the files of all splits, or none if `datasets` has only its cache.
    """
    splits = _files_by_split(name, data)
    if is_selection(data.split):
        return [str(file) for files in splits.values() for file in files]
    if not splits:
        raise UserError(f'data.dataset "{name}": its files cannot be listed; check the connection')
    wanted = [split.strip() for split in data.split.split("+")]
    if not all(split in splits for split in wanted):
        known = ", ".join(map(str, splits))
        raise UserError(f'data.split: expected a split of {name} ({known}), got "{data.split}"')
    return [str(file) for split in wanted for file in splits[split]]


def local_files(folder: Path, data: DataSpec, report: DataReport) -> dict[str, list[str]] | None:
    """Returns the `data_files` with which `datasets` reads a folder without its private files.

    Returns None if there is no such folder, or nothing to leave out. Where a table of metadata
    names the pictures, the library reads only those.
    """
    import datasets

    if not folder.is_dir():
        return None
    with explained(shown(folder)):
        builder = datasets.load_dataset_builder(str(folder.absolute()), data.dataset_config)
    splits = {str(split): list(files) for split, files in builder.config.data_files.items()}
    names = [name for files in splits.values() for name in files]
    if any(Path(name).name in getattr(builder, "METADATA_FILENAMES", ()) for name in names):
        return None
    kept = set(without_private(names, folder, report))
    if kept.issuperset(names):
        return None
    if not kept:
        raise UserError(f"{shown(folder)}: the folder has no data files{skipped_lines(report)}")
    return {
        split: [glob.escape(name) for name in files if name in kept]
        for split, files in splits.items()
        if kept.intersection(files)
    }


def evaluation_files(name: str, data: DataSpec) -> dict[str, str]:
    """Returns the files of the configuration's evaluation splits, each with its split."""
    return {
        str(file): split
        for key, files in _files_by_split(name, data).items()
        if (split := split_named(key)) in EVALUATION_SPLITS
        for file in files
    }


def _files_by_split(name: str, data: DataSpec) -> dict[str, Sequence[str]]:
    import datasets

    with explained(f'data.dataset "{name}"'):
        splits = datasets.load_dataset_builder(name, data.dataset_config).config.data_files
    return {str(split): files for split, files in (splits or {}).items()}


def is_selection(split: str) -> bool:
    """Returns whether the split is a slice such as `train[:10%]`, or `all`."""
    return "[" in split or split == "all"


def selected_rows(name: str, data: DataSpec, *, keeps_pictures: bool = False) -> Iterator[Row]:
    """Yields the rows of a split for which `is_selection` is true.

    `datasets` has to count the rows, so it caches and parses all of them first.
    """
    import datasets

    with explained(f'data.dataset "{name}"'):
        files = local_files(Path(name), data, DataReport())
        dataset = datasets.load_dataset(
            name, data.dataset_config, data_files=files, split=data.split
        )
        table = dataset.with_format("arrow")
        values = RowValues(dataset.features.arrow_schema, keeps_pictures=keeps_pictures)
        rows = (row for batch in table.iter(BATCH_ROWS) for row in batch.to_pylist())
        for number, row in enumerate(rows, 1):
            yield f"{name}, row {number}", values.of(row)


def remote_size(url: str) -> int:
    """Returns the size of a file on the hub."""
    if not url.startswith("hf://"):
        raise UserError(f"{url}: the dataset names a file outside the hub; use data.paths for it")
    with explained(url):
        return int(_file_system().size(url))


def open_remote(url: str) -> IO[bytes]:
    """Opens a file on the hub. Its content is downloaded while it is read."""
    from huggingface_hub import HfFileSystemFile

    class PatientFile(HfFileSystemFile):
        """A hub file that retries for longer. The hub client's own class gives up after 23 s."""

        def _fetch_range(self, start: int, end: int) -> bytes:
            return _download(self.url(), start, min(end, self.size))

    with explained(url):
        return cast(IO[bytes], PatientFile(_file_system(), url))


def _file_system() -> HfFileSystem:
    """Returns the hub's file system.

    The arguments are the ones that `datasets` uses, so we get the same cached instance, which has
    already listed the files.
    """
    from huggingface_hub import HfFileSystem, constants

    return HfFileSystem(endpoint=constants.ENDPOINT, token=None)


def _download(url: str, start: int, end: int) -> bytes:
    """Downloads a range of bytes with retries. The hub client logs each retry with its reason."""
    from huggingface_hub import constants
    from huggingface_hub.utils import (  # type: ignore[attr-defined]
        build_hf_headers,
        hf_raise_for_status,
        http_backoff,
    )

    try:
        response = http_backoff(
            "GET",
            url,
            headers=build_hf_headers() | {"Range": f"bytes={start}-{end - 1}"},
            timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
            max_retries=RETRIES,
            max_wait_time=RETRY_PAUSE_MAX_S,
        )
        hf_raise_for_status(response)
    except Exception as error:  # The type depends on the HTTP library that the hub client uses.
        raise UserError(
            f"{url} cannot be downloaded: {one_line(error)}; check the connection and repeat the "
            "command, which resumes where it stopped"
        ) from error
    is_partial = response.status_code == 206  # A server may ignore the range, and send everything.
    return response.content if is_partial else response.content[start:end]


@contextmanager
def explained(place: str) -> Iterator[None]:
    """Turns whatever `datasets` raises into a UserError."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # The errors of datasets, YAML and HTTP have no common base.
        raise UserError(
            f"{place} cannot be loaded: {str(error)[:400]}; check the name, data.dataset_config "
            "and the connection, or download the files and name them in data.paths"
        ) from error
