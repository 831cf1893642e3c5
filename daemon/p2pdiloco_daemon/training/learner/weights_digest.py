"""Hashes a model's weights, so that a stored result is reused only for the same weights."""

from collections.abc import Sequence

from blake3 import blake3

from p2pdiloco.optim.merge import Vector
from p2pdiloco.optim.paging import pieces


def digest_of(anchors: Sequence[Vector]) -> str:
    """Returns the name under which the results of these weights are kept."""
    hasher = blake3()
    for anchor in anchors:
        for piece in pieces(anchor):
            hasher.update(piece.data.cast("B"))
    return hasher.hexdigest()
