"""Keeps records in a temporary file, so that data which is gone through twice is read once."""

import pickle  # noqa: TID251  # Only this process writes the file, which has no name.
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from weakref import finalize

from p2pdiloco.data.records import Record
from p2pdiloco.data.tokenizing.examples import in_batches, num_characters
from p2pdiloco.errors import UserError


class RecordStore:
    """Numbered records in a file in `folder`, or else in the system's temporary folder."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder or Path(gettempdir())
        self._num_batches = 0
        with self._writing():
            self._folder.mkdir(parents=True, exist_ok=True)
            self._file = TemporaryFile(dir=self._folder)  # noqa: SIM115
        finalize(self, self._file.raw.close)  # What a full disk has refused is not tried again.

    def keeping(self, records: Iterable[tuple[int, Record]]) -> Iterator[tuple[int, Record]]:
        """Yields the records, and stores them."""
        for batch in in_batches(records, lambda item: num_characters(item[1])):
            with self._writing():
                pickle.dump(batch, self._file)
                self._file.flush()
            self._num_batches += 1
            yield from batch

    def __iter__(self) -> Iterator[tuple[int, Record]]:
        self._file.seek(0)
        for _ in range(self._num_batches):
            yield from pickle.load(self._file)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise UserError(
                f"the rows cannot be written to {self._folder} ({error.strerror}); make room for "
                "their text, which is kept there until it is tokenized"
            ) from error
