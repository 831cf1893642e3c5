"""Reports how far the reading and the tokenizing of the data have come, as one number of bytes."""

from collections.abc import Iterator, Sequence

from p2pdiloco.data.records import Example, Progress


class ProgressMeter:
    """Counts half of a byte as done when it is read, and the other half when it is tokenized.

    With `max_tokens`, the total is the number of bytes that those tokens need at the rate so far.
    """

    def __init__(self, progress: Progress | None, max_tokens: int | None) -> None:
        self._progress = progress
        self._max_tokens = max_tokens
        self._bytes_read = 0
        self._bytes_total: int | None = None
        self._bytes_tokenized = 0
        self._num_tokens = 0
        self._num_read = 0
        self.num_taken = 0
        """The records that have been handed to the encoder."""

    def reading[Item](self, records: Iterator[Item]) -> Iterator[Item]:
        """Yields and counts the records of a new reading."""
        self._num_read = 0
        for record in records:
            self._num_read += 1
            yield record

    def taking[Item](self, records: Iterator[Item]) -> Iterator[Item]:
        """Yields and counts the records of that reading on their way to the encoder."""
        self.num_taken = 0
        for record in records:
            self.num_taken += 1
            yield record

    def on_bytes(self, done: int, total: int | None) -> None:
        self._bytes_read = done
        self._bytes_total = total
        self._report()

    def on_examples(self, examples: Sequence[Example], num_records: int = 0) -> None:
        """Counts further examples, with which the first `num_records` records are tokenized."""
        self._num_tokens += sum(len(each.tokens) for each in examples)
        estimate = self._bytes_read * num_records // max(1, self._num_read)
        self._bytes_tokenized = max(self._bytes_tokenized, estimate)
        self._report()

    def _report(self) -> None:
        if not self._progress:
            return
        done = (self._bytes_read + self._bytes_tokenized) // 2
        if not (self._max_tokens and self._bytes_total):
            self._progress(done, self._bytes_total)
        elif self._num_tokens and self._bytes_tokenized:
            needed = self._bytes_tokenized * self._max_tokens // self._num_tokens
            total = min(self._bytes_total, needed)
            self._progress(min(done, total), total)
        else:
            self._progress(done, None)
