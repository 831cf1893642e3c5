"""Delta coding of a vector against the copy that the receiver holds.

Mixing parameters (optim/mixing.py) needs the partner's whole vector, round after round, though it
moves by a small step between two exchanges. So the sender codes its difference to the value that
the receiver has decoded before, which both ends compute to the same last bit:

    payload = codec(x_t - held),   held <- held + decode(payload)

as in CHOCO-SGD (arXiv 1902.00340). What the codec loses is part of the next difference, so errors
do not add up, and they shrink as the vector comes to rest. The receiver names what it holds in its
request; that alone moves the sender's knowledge on, so lost payloads and restarts do no harm.

It costs one more vector per partner and direction on either side, so it suits partners that come
back. Others start from a vector that everybody has, such as the weights of the last merge.
"""

from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.compress.quantize import Vector, WireFormat
from p2pdiloco.errors import PeerError

SPARSE_DENSITY = 1 / 8
"""The density of sparse differences. At 1/32 a copy falls too far behind a vector that is being
trained."""


class Sent:
    """Tracks the copies of our vector that a partner may hold.

    They are the vector that everybody has, the last one acknowledged, and the last one sent.
    """

    def __init__(self, common: Vector) -> None:
        self._copies: dict[int | None, Vector] = {None: common}

    def knows(self, number: int | None) -> bool:
        """Returns whether we still have the copy of round `number`, or the common one for None."""
        return number in self._copies

    def encode(
        self,
        number: int,
        values: Vector,
        held: int | None,
        wire: WireFormat,
        density: float | None = None,
    ) -> tuple[bytes, Vector]:
        """Returns the payload of round `number` and the vector that the partner will decode.

        The partner holds round `held`, or the common vector if that is None. Raises PeerError if we
        have no copy of that round; the partner should then start from None.
        """
        if held not in self._copies:
            raise PeerError(f"it names round {held} of our vector, which it was never sent")
        base = self._copies[held]
        payload = encode(values - base, wire, density or SPARSE_DENSITY)
        arrived = decode_difference(payload, base, wire)
        self._copies = {None: self._copies[None], held: base, number: arrived}
        return payload, arrived


def decode_difference(
    payload: bytes | bytearray | memoryview, base: Vector, wire: WireFormat
) -> Vector:
    """Returns the partner's vector, given our copy `base`. Raises as `codec.decode` does."""
    return base + decode(payload, base.size, wire)
