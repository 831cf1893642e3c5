"""Delta coding of a vector against the copy that the receiver holds.

In gossip (optim/mixing.py), a node needs its partner's whole vector in every round, although that
vector changes little between two rounds. The sender therefore encodes only its difference from the
*base*, the copy that the receiver decoded in an earlier round. Both ends compute the new copy to
the same last bit, as in CHOCO-SGD (arXiv 1902.00340):

    payload = encode(values - base),   new copy = base + decode(payload)

What the codec loses is part of the next difference, so errors do not add up, and they shrink as the
vector converges. The sender never assumes that a payload has arrived. Instead, each request names
the round of the receiver's copy, so that a lost payload does not become a base.

Both ends must keep copies for each partner, so this suits partners that meet repeatedly. A receiver
without a copy starts from a *common* vector that both ends know, such as zeros.
"""

from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.compress.quantize import Vector, WireFormat
from p2pdiloco.errors import PeerError

SPARSE_DENSITY = 1 / 8
"""The density of sparse differences. At 1/32 a copy falls too far behind a vector that is being
trained."""


class Sent:
    """Tracks the copies of our vector that one partner may hold, by the number of their round.

    They are the common vector (under None), the copy that the partner last named, and the copy that
    we last sent.
    """

    def __init__(self, common: Vector) -> None:
        self._copies: dict[int | None, Vector] = {None: common}

    def knows(self, round_number: int | None) -> bool:
        """Returns whether we still have the copy of this round. We always have that of None."""
        return round_number in self._copies

    def encode(
        self,
        round_number: int,
        values: Vector,
        base_round: int | None,
        wire: WireFormat,
        density: float | None = None,
    ) -> tuple[bytes, Vector]:
        """Returns this round's payload, and the copy that the partner will decode from it.

        `base_round` is the round of the copy that the partner holds, or None for the common vector.
        Raises PeerError if we lack that copy. Encoding a round again replaces our earlier copy of
        that round.
        """
        if base_round not in self._copies:
            raise PeerError(f"it names round {base_round} of our vector, which it was never sent")
        base = self._copies[base_round]
        payload = encode(values - base, wire, density or SPARSE_DENSITY)
        new_copy = decode_difference(payload, base, wire)
        self._copies = {None: self._copies[None], base_round: base, round_number: new_copy}
        return payload, new_copy


def decode_difference(
    payload: bytes | bytearray | memoryview, base: Vector, wire: WireFormat
) -> Vector:
    """Returns the partner's vector, given our copy `base`. Raises as `codec.decode` does."""
    return base + decode(payload, base.size, wire)
