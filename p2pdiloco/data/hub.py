"""Finds a dataset's files with `datasets`, and opens them for streaming.

The rows are parsed by this package, because `datasets` makes a row of every line of a text file,
and turns the CSV cells "NA" and "007" into null and 7.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

from p2pdiloco.data.arrow_rows import plain_value
from p2pdiloco.data.cells import Row
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec


def dataset_files(name: str, data: DataSpec) -> list[str]:
    """Returns the paths or URLs of the files in the spec's configuration and split."""
    import datasets

    with explained(f'data.dataset "{name}"'):
        splits = datasets.load_dataset_builder(name, data.dataset_config).config.data_files
    if not splits:
        raise UserError(f'data.dataset "{name}": its files cannot be listed; check the connection')
    wanted = [split.strip() for split in data.split.split("+")]
    if not all(split in splits for split in wanted):
        known = ", ".join(map(str, splits))
        raise UserError(f'data.split: expected a split of {name} ({known}), got "{data.split}"')
    return [str(file) for split in wanted for file in splits[split]]


def is_selection(split: str) -> bool:
    """Whether the split is a slice such as `train[:10%]`, or `all`."""
    return "[" in split or split == "all"


def selected_rows(name: str, data: DataSpec) -> Iterator[Row]:
    """The rows of such a split. `datasets` has to count them, so it caches and parses them all."""
    import datasets

    with explained(f'data.dataset "{name}"'):
        rows = datasets.load_dataset(name, data.dataset_config, split=data.split)
        for number, row in enumerate(rows, 1):
            yield f"{name}, row {number}", plain_value(row)


@contextmanager
def open_remote(url: str) -> Iterator[tuple[IO[bytes], int]]:
    """Gives a file on the hub and its size. Its content is downloaded while it is read."""
    from huggingface_hub import HfFileSystem

    if not url.startswith("hf://"):
        raise UserError(f"{url}: the dataset names a file outside the hub; use data.paths for it")
    hub = HfFileSystem()
    with explained(url), hub.open(url, "rb") as file:
        yield file, hub.size(url)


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
