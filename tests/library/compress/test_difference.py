"""Difference coding: both ends agree on every bit, and errors do not add up."""

from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import pytest
from cases import exhaustive

from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.compress.difference import Sent, decode_difference
from p2pdiloco.compress.quantize import WireFormat
from p2pdiloco.errors import PeerError
from p2pdiloco.optim.mixing import Exchanged, mix_parameters
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.strategies.gossip.topology import ring

Vector = npt.NDArray[np.float32]

N = 2048
WEIGHTS, DEVIATION = 0.05, 0.002
"""Of a small Llama's parameters and of the distances between workers after some inner steps."""
WORKERS = 8
EXACT_AGREEMENT = 2.72e-6


def noise(seed: int, scale: float) -> Vector:
    return (scale * np.random.default_rng(seed).standard_normal(N)).astype(np.float32)


def error(a: Vector, b: Vector) -> float:
    return float(np.sqrt(np.square(a - b).mean()))


# ---------------------------------------------------------------- one link


def test_sender_and_receiver_hold_the_same_to_the_last_bit() -> None:
    common, values = noise(0, WEIGHTS), noise(1, WEIGHTS)
    payload, arrived = Sent(common).encode(1, values, None, "int4")
    assert decode_difference(payload, common, "int4").tobytes() == arrived.tobytes()


@pytest.mark.parametrize("wire", ["int8", "int4"])
def test_errors_do_not_add_up_over_rounds(wire: WireFormat) -> None:
    """A hundred increments, each coded alone, would leave ten times the error of one."""
    values = held = open_loop = noise(0, WEIGHTS)
    sent, errors = Sent(values), []
    for number in range(100):
        step = noise(number + 1, DEVIATION)
        values = values + step
        payload, _ = sent.encode(number, values, number - 1 if number else None, wire)
        held = decode_difference(payload, held, wire)
        open_loop = open_loop + decode(encode(step, wire), N, wire)
        errors.append(error(held, values))
    assert errors[-1] == pytest.approx(errors[0], rel=0.1)
    assert error(open_loop, values) == pytest.approx(10 * errors[0], rel=0.25)


def test_a_payload_that_never_arrived_is_no_base() -> None:
    values = [noise(number, WEIGHTS) for number in range(4)]
    sent, common = Sent(values[0]), values[0]
    payload, _ = sent.encode(1, values[1], None, "int8")
    held = decode_difference(payload, common, "int8")
    sent.encode(2, values[2], 1, "int8")
    payload, arrived = sent.encode(3, values[3], 1, "int8")
    assert decode_difference(payload, held, "int8").tobytes() == arrived.tobytes()


def test_a_partner_that_starts_anew_starts_from_what_everybody_has() -> None:
    common, values = noise(0, WEIGHTS), noise(1, WEIGHTS)
    sent = Sent(common)
    sent.encode(1, values, None, "int8")
    payload, arrived = sent.encode(2, values, None, "int8")
    assert decode_difference(payload, common, "int8").tobytes() == arrived.tobytes()


def test_a_partner_cannot_name_what_it_was_never_sent() -> None:
    sent = Sent(noise(0, WEIGHTS))
    for number in (1, 2, 3):
        sent.encode(number, noise(number, WEIGHTS), None if number == 1 else 1, "int8")
    with pytest.raises(PeerError, match="round 2 of our vector"):
        sent.encode(4, noise(4, WEIGHTS), 2, "int8")


# ---------------------------------------------------------------- what it costs in agreement


@dataclass
class Swarm:
    """Workers on a ring that mix their parameters through a codec, with or without differences."""

    wire: WireFormat
    by_difference: bool
    vectors: dict[PeerId, Vector]
    links: dict[tuple[PeerId, PeerId], tuple[Sent, Vector]] = field(default_factory=dict)
    round: int = 0

    def mix(self) -> None:
        members = list(self.vectors)
        rows = {me: ring(me, members, self.round, "seed") for me in members}
        arrived = {
            (me, partner): self._send(me, partner)
            for me in members
            for partner in rows[me].partners
        }
        self.vectors = {
            me: mix_parameters(
                self.vectors[me],
                row,
                {p: Exchanged(arrived[p, me], arrived[me, p]) for p in row.partners},
            )
            for me, row in rows.items()
        }
        self.round += 1

    def _send(self, me: PeerId, partner: PeerId) -> Vector:
        """What the partner decodes."""
        values = self.vectors[me]
        if not self.by_difference:
            return decode(encode(values, self.wire), N, self.wire)
        nothing = np.zeros(N, np.float32)
        sent, held = self.links.get((me, partner), (Sent(nothing), nothing))
        payload, _ = sent.encode(
            self.round, values, self.round - 1 if self.round else None, self.wire
        )
        self.links[me, partner] = sent, decode_difference(payload, held, self.wire)
        return self.links[me, partner][1]

    @property
    def disagreement(self) -> float:
        """Root of the mean squared distance to the mean, per value."""
        vectors = list(self.vectors.values())
        return float(np.sqrt(np.square(vectors - np.mean(vectors, axis=0)).mean()))


def swarm(wire: WireFormat, *, by_difference: bool) -> Swarm:
    shared = noise(0, WEIGHTS)
    members = [PeerId(f"peer{m}") for m in range(WORKERS)]
    return Swarm(
        wire, by_difference, {me: shared + noise(m + 1, DEVIATION) for m, me in enumerate(members)}
    )


def agreement(wire: WireFormat, *, by_difference: bool) -> float:
    """After 60 rounds without training, as a share of the disagreement at the start."""
    workers = swarm(wire, by_difference=by_difference)
    before = workers.disagreement
    for _ in range(60):
        workers.mix()
    return workers.disagreement / before


def steady(wire: WireFormat, *, by_difference: bool) -> float:
    """Disagreement where workers drift in each of 80 rounds, in drifts; mean over the last 40."""
    workers, levels = swarm(wire, by_difference=by_difference), []
    for number in range(80):
        workers.mix()
        for m, me in enumerate(workers.vectors):
            workers.vectors[me] = workers.vectors[me] + noise(1000 * number + m, DEVIATION)
        levels.append(workers.disagreement / DEVIATION)
    return float(np.mean(levels[40:]))


@pytest.mark.parametrize(
    ("wire", "cost"), [exhaustive("bf16", 0.02), ("int8", 0.01), exhaustive("int4", 0.03)]
)
def test_by_difference_a_swarm_at_rest_agrees_as_with_float32(
    wire: WireFormat, cost: float
) -> None:
    """Measured: 2.72e-6 of the first disagreement with float32 and int8, 2.77e-6 with int4."""
    assert agreement(wire, by_difference=True) == pytest.approx(EXACT_AGREEMENT, rel=cost)


@pytest.mark.exhaustive
def test_float32_agrees_as_the_ring_contracts() -> None:
    assert agreement("float32", by_difference=True) == pytest.approx(EXACT_AGREEMENT, rel=0.01)


@pytest.mark.parametrize(
    ("wire", "floor"), [("bf16", 0.043), exhaustive("int8", 0.161), exhaustive("int4", 2.02)]
)
def test_without_differences_agreement_ends_at_the_rounding_of_the_parameters(
    wire: WireFormat, floor: float
) -> None:
    """With int4 workers end further apart than they began."""
    assert agreement(wire, by_difference=False) == pytest.approx(floor, rel=0.05)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("wire", "by_difference", "level"),
    [
        ("float32", True, 1.177),
        ("int8", True, 1.177),
        ("int4", True, 1.183),
        ("bf16", False, 1.177),
        ("int8", False, 1.186),
        ("int4", False, 2.66),
    ],
)
def test_what_the_wire_costs_in_agreement_while_workers_train(
    wire: WireFormat, by_difference: bool, level: float
) -> None:
    """int4 by difference costs half a per cent, int8 without differences less than one; int4
    without differences more than doubles disagreement.
    """
    assert steady(wire, by_difference=by_difference) == pytest.approx(level, rel=0.002)
