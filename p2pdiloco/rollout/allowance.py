"""What an engine may use of its limits while memory is short."""

import torch

from p2pdiloco.errors import UserError

_HALVINGS_MAX = 6
"""How often the limits may be halved. Six halvings leave 1 of 64 rows, and 4 of 256 prompt tokens
per step."""


class Allowance:
    """The limits on the cache, the rows and the prompt chunks, as they stand at present."""

    def __init__(self, cache_bytes: int, num_rows: int, chunk_tokens: int) -> None:
        self._cache_bytes_max = cache_bytes
        self._cache_bytes = cache_bytes
        self._num_rows = num_rows
        self._chunk_tokens = chunk_tokens
        self._num_halvings = 0

    @property
    def cache_bytes(self) -> int:
        return self._cache_bytes >> self._num_halvings

    @property
    def num_rows(self) -> int:
        return max(1, self._num_rows >> self._num_halvings)

    @property
    def chunk_tokens(self) -> int:
        return max(1, self._chunk_tokens >> self._num_halvings)

    def limit_cache(self, num_bytes: int) -> None:
        """Sets the size of the cache before any halving. It never exceeds the initial size."""
        self._cache_bytes = min(num_bytes, self._cache_bytes_max)

    def halve(self, device: torch.device) -> None:
        """Halves all limits after the device has run out of memory, or raises UserError."""
        if self._num_halvings == _HALVINGS_MAX:
            raise UserError(
                f"out of memory on {device} with one sequence at a time; close other "
                "programs, choose a lower --precision, or join from a larger machine"
            )
        self._num_halvings += 1

    def undo_halving(self) -> None:
        """Undoes the last halving, if there was one."""
        self._num_halvings = max(0, self._num_halvings - 1)
