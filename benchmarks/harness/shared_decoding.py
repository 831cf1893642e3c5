"""Lets the nodes of one process verify and decode the same bytes once between them."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from unittest.mock import patch

import numpy as np

from p2pdiloco.compress.sparse import SPARSE, Entries
from p2pdiloco.protocol import wire
from p2pdiloco_bootstrap.membership import identity

_PURE_FUNCTIONS = (
    (identity, "verify_with_key"),
    (identity, "public_key_of"),
    (wire, "unpack"),
)


@contextmanager
def shared_decoding() -> Iterator[None]:
    plain_entries = SPARSE.entries

    @lru_cache
    def entries(packed: bytes, num_values: int) -> Entries:
        return plain_entries(np.frombuffer(packed, np.uint8), num_values)

    with ExitStack() as patches:
        patches.enter_context(
            patch.object(type(SPARSE), "entries", lambda _, packed, n: entries(packed.tobytes(), n))
        )
        for owner, name in _PURE_FUNCTIONS:
            patches.enter_context(patch.object(owner, name, lru_cache(getattr(owner, name))))
        yield
