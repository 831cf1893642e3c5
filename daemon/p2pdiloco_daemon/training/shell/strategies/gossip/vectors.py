"""Serves this node's vectors to its partners, and fetches theirs.

Under gossip, each node has its own parameters, and averages them with a few partners in each round.
`MixId.part` says which vector an exchange carries:

    "start"   the parameters at the start of the round, sent while the learner trains (Mix1)
    "outer"   the outer gradient at the end of the round, for which the learner waits (Mix2)
    "local"   the current values: in the last mix, which averages the members' final models, and
              in a run with `sync.gossip_below_quorum` while it has too few members to merge

Vectors are encoded and decoded in the worker thread, and only that thread changes our record of
what each partner was sent. All other state changes on the event loop.

Where the topology names the same few partners again and again, a partner is sent only the
difference from the vector of ours that it holds (`compress/difference.py`). That costs three
vectors of memory per partner, so only the latest `RETURNING_MAX` partners are remembered. Any other
partner gets a whole vector, in at least 8 bits. With 4 bits, the error would be a tenth of the
vector's length.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self

import numpy as np

from p2pdiloco.compress.codec import decode, encode, max_encoded_bytes
from p2pdiloco.compress.difference import Sent, decode_difference
from p2pdiloco.compress.quantize import WireFormat
from p2pdiloco.errors import PeerError
from p2pdiloco.optim.merge import MergeRule, Vector
from p2pdiloco.optim.mixing import Exchanged, Part
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.optim.replica import StaleBaseError
from p2pdiloco.planning.gossip import RETURNING_MAX
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import MixId, PeerId
from p2pdiloco.spec import RunSpec
from p2pdiloco.strategies.gossip.settings import (
    follows_links,
    has_partner_mix2,
    last_wire,
    mix_step,
    outer_parts,
    partners_return,
    unmixed_scale,
    whole_wire,
)
from p2pdiloco_bootstrap.http.peer_api import MixVector
from p2pdiloco_daemon.network.client import Unreachable
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.shell.interface import Expected, Shell


@dataclass(frozen=True, slots=True, kw_only=True)
class MixSettings:
    """The settings of the run spec that mixing needs."""

    me: PeerId
    learning_rate: float
    momentum: float
    start_wire: WireFormat
    """The codec of Mix1's differences. That of whole vectors follows from it."""
    outer_wire: WireFormat
    """The codec of Mix2."""
    merge_rule: MergeRule
    outer_parts: tuple[Part, ...]
    """The tensors of each fragment that Mix2 covers."""
    partners_return: bool
    """Whether the topology names the same partners again and again."""
    density: float | None = None
    error_decay: float = 0.0
    """The share of what Mix2 did not send that enters the next round; 0 for a dense codec."""
    mix_step: float = 1.0
    """The share of the way to its partners' mean that a node goes in Mix1."""
    unmixed_scale: float = 1.0
    """The factor on the outer learning rate for tensors that have no Mix2."""
    keeps_rest: bool = False
    """Whether the values that a sparse Mix2 leaves out enter our own outer step at once.

    Otherwise they wait in an error buffer for a later Mix2.
    """
    last_wire: WireFormat | None = None
    """The codec of the last mix, in a run that has one."""
    has_partner_mix2: bool = False
    """Whether Mix2 averages this node with its partners of Mix1."""

    @classmethod
    def of(cls, spec: RunSpec, me: PeerId) -> Self:
        adapts = follows_links(spec)
        return cls(
            me=me,
            learning_rate=spec.outer.learning_rate,
            momentum=spec.outer.momentum,
            start_wire=spec.sync.mix_wire,
            outer_wire=spec.sync.wire,
            merge_rule=spec.sync.merge,
            outer_parts=outer_parts(spec),
            partners_return=partners_return(spec),
            density=spec.sync.density,
            error_decay=spec.sync.error_decay if spec.sync.wire == "sparse" and not adapts else 0.0,
            mix_step=mix_step(spec),
            unmixed_scale=unmixed_scale(spec),
            keeps_rest=adapts,
            last_wire=last_wire(spec) if adapts else None,
            has_partner_mix2=has_partner_mix2(spec),
        )


type Coded = tuple[MixVector, Vector]
"""The vector as it is sent, and as the partner holds it after that."""


@dataclass(slots=True)
class Swap:
    """One vector of ours, and those of the partners that it is swapped with."""

    mix: MixId
    own: Vector
    partners: tuple[PeerId, ...]
    coded: dict[PeerId, tuple[int | None, Coded]] = field(default_factory=dict)
    """For each partner: the round of our vector that it last said it holds, and our answer."""
    arrived: dict[PeerId, Vector] = field(default_factory=dict)
    """Our vector as each partner decoded it."""
    theirs: dict[PeerId, Vector] = field(default_factory=dict)
    payloads: dict[PeerId, Buffer] = field(default_factory=dict)
    """In the last mix, which has many partners, their vectors stay encoded."""
    density: float | None = None

    def prepare(self, peer: PeerId, payload: bytes, decoded: Vector) -> None:
        """Sets the payload that this partner will be sent, and the vector that it decodes to."""
        self.coded[peer] = None, (MixVector(None, payload), decoded)
        self.arrived[peer] = decoded

    def exchanged(self) -> dict[PeerId, Exchanged]:
        """Returns each partner's vector, and ours as that partner decoded it. If the partner
        fetched ours before this node restarted, `own` stands in for its copy."""
        return {
            peer: Exchanged(theirs, self.arrived.get(peer, self.own))
            for peer, theirs in self.theirs.items()
        }


class Vectors:
    """The vectors of all open exchanges, and the copies that returning partners hold."""

    def __init__(self, storage: NodeStorage, settings: MixSettings) -> None:
        self._storage = storage
        self._replica = storage.replica
        self._settings = settings
        self._swaps: dict[tuple[int, str], Swap] = {}
        self._sent: list[OrderedDict[PeerId, Sent]] = [
            OrderedDict() for _ in self._replica.fragments
        ]
        """For each fragment and returning partner, the copies of our vector that it may hold."""
        self._held: list[OrderedDict[PeerId, tuple[int, Vector]]] = [
            OrderedDict() for _ in self._replica.fragments
        ]
        """For each fragment and returning partner, our newest copy of its start, with the round."""
        self.predictions: bytes | None = None
        """The learner's predictions on a fixed input, by which partners measure disagreement."""

    def open(self, mix: MixId, partners: Sequence[PeerId], density: float | None = None) -> None:
        """Offers the start of a new round to its partners, and drops the last round's vectors."""
        state = self._replica.state(mix.fragment)
        assert state and state.version == mix.round, mix
        self._swaps[mix.fragment, "start"] = Swap(
            mix, state.anchor, tuple(partners), density=density
        )
        self._swaps.pop((mix.fragment, "outer"), None)
        self._swaps.pop((mix.fragment, "local"), None)
        # If this node repeats a round, a partner encodes it anew and forgets the copy that we hold.
        self._held[mix.fragment] = OrderedDict(
            (peer, (held_round, copy))
            for peer, (held_round, copy) in self._held[mix.fragment].items()
            if held_round < mix.round
        )

    def open_last(self, mix: MixId, partners: Sequence[PeerId]) -> None:
        """Opens the last mix, and forgets what returning partners hold to make room for it."""
        state = self._replica.state(mix.fragment)
        assert state, mix
        self._sent[mix.fragment] = OrderedDict()
        self._held[mix.fragment] = OrderedDict()
        self.offer(Swap(mix, state.anchor, tuple(partners)))

    def offer(self, swap: Swap) -> None:
        self._swaps[swap.mix.fragment, swap.mix.part] = swap

    async def fetch(
        self, shell: Shell, mix: MixId, peer: PeerId, idle_timeout_s: float | None = None
    ) -> None:
        """Fetches a partner's vector, and posts `MixFetched` or `MixFailed`."""
        held = self.held(mix, peer)
        held_round = held[0] if held else None
        max_bytes = self.bytes_max(mix)
        answer: events.Event = events.MixFetched(mix, peer)
        try:
            vector = await shell.exchange.pull_vector(
                peer, mix.part, mix.fragment, mix.round, held_round, max_bytes, idle_timeout_s
            )
            await self.take(mix, peer, vector, held)
        except PeerError as error:
            answer = events.MixFailed(mix, peer, str(error), hostile=True)
        except Unreachable as error:
            answer = events.MixFailed(mix, peer, str(error), is_lost=True)
        except Expected as error:
            shell.report_damage(error)
            answer = events.MixFailed(mix, peer, str(error) or type(error).__name__)
        shell.post(answer)

    async def vector_for(self, peer: PeerId, mix: MixId, held: int | None) -> MixVector | None:
        """Returns our vector to a partner of that round, and None to anybody else.

        `held` is the round of our vector that the partner says it has, or None.
        """
        await self._storage.written()  # A partner must not get a state that a crash could undo.
        swap = self._swap(mix)
        if swap is None or peer not in swap.partners:
            return None
        # All partners get the same "local" payload, so it is encoded once, under our own id.
        to = self._settings.me if mix.part == "local" else peer
        base = held if mix.part == "start" else None
        is_encoded = to in swap.coded and swap.coded[to][0] == base
        if not is_encoded:
            swap.coded[to] = base, await self._storage.compute(self._encode, swap, to, base)
        _, (vector, decoded) = swap.coded[to]
        swap.arrived[peer] = decoded
        return vector

    def held(self, mix: MixId, peer: PeerId) -> tuple[int, Vector] | None:
        """Returns the partner's newest start that we hold, with its round."""
        return self._held[mix.fragment].get(peer) if mix.part == "start" else None

    def bytes_max(self, mix: MixId) -> int:
        """Returns the size limit of a partner's payload, whichever codec it has."""
        size = self._replica.fragments[mix.fragment].size
        wires: tuple[WireFormat, ...] = (
            "int8",
            self._settings.start_wire,
            self._settings.outer_wire,
            self._settings.last_wire or "int8",
        )
        return max(max_encoded_bytes(size, wire) for wire in wires)

    async def take(
        self, mix: MixId, peer: PeerId, vector: MixVector, held: tuple[int, Vector] | None
    ) -> None:
        """Decodes, validates and stores a partner's vector. Raises PayloadError.

        `held` is the partner's earlier vector that our request named, with its round. The caller
        passes it in, because it may have been evicted from `_held` during the request.
        """
        base = held[1] if held and vector.held is not None else None
        theirs = await self._storage.compute(self._decode, mix, vector.payload, base)
        swap = self._swap(mix)
        if swap and self._last_wire(mix):
            swap.payloads[peer] = vector.payload
        elif swap:
            swap.theirs[peer] = theirs
        if mix.part == "start" and self._settings.partners_return:
            _remember(self._held[mix.fragment], peer, (mix.round, theirs))

    def _swap(self, mix: MixId) -> Swap | None:
        swap = self._swaps.get((mix.fragment, mix.part))
        return swap if swap and swap.mix == mix else None

    def offered(self, mix: MixId) -> Swap:
        """Returns the swap of this mix. Raises StaleBaseError if its state has been replaced."""
        swap = self._swap(mix)
        if swap is None:
            raise StaleBaseError(f"the values of {mix} have been replaced")
        return swap

    def _encode(self, swap: Swap, peer: PeerId, held: int | None) -> Coded:
        """Encodes our vector for a partner, and records what a returning partner is sent."""
        mix = swap.mix
        assert mix.part != "outer", "the payloads of Mix2 are prepared when the round is cut"
        wire = self._last_wire(mix)
        if wire:
            return MixVector(None, encode(swap.own, wire)), swap.own
        if mix.part == "local" or not self._settings.partners_return:
            is_local = mix.part == "local"
            # Partners refuse values that are too far from the anchor, so those are clipped.
            own = self._replica.near_anchor(mix.fragment, swap.own) if is_local else swap.own
            payload = encode(own, self._wire(None))
            return MixVector(None, payload), decode(payload, swap.own.size, self._wire(None))
        sent = self._sent[mix.fragment].get(peer)
        if sent is None:
            sent = Sent(np.zeros_like(swap.own))
            _remember(self._sent[mix.fragment], peer, sent)
        # If we no longer have the copy that the partner names, it gets a whole vector.
        base = held if sent.knows(held) else None
        payload, arrived = sent.encode(mix.round, swap.own, base, self._wire(base), swap.density)
        return MixVector(base, payload), arrived

    def _decode(self, mix: MixId, payload: Buffer, base: Vector | None) -> Vector:
        if mix.part == "outer":
            part = self._settings.outer_parts[mix.fragment]
            delta = decode(payload, part.layout.size, self._settings.outer_wire)
            self._replica.check_outer_gradient(mix.fragment, delta)
            return delta
        size = self._replica.fragments[mix.fragment].size
        # `_wire` only asks whether there is a base, so 0 stands for any round. A whole vector is
        # decoded as a difference from zero.
        wire = self._last_wire(mix) or self._wire(None if base is None else 0)
        known = np.zeros(size, np.float32) if base is None else base
        theirs = decode_difference(bytes(payload), known, wire)
        self._replica.check_partner(mix.fragment, theirs)
        return theirs

    def _wire(self, held: int | None) -> WireFormat:
        """Returns the codec of a difference, or that of a whole vector if `held` is None."""
        wire = self._settings.start_wire
        return whole_wire(wire) if held is None else wire

    def _last_wire(self, mix: MixId) -> WireFormat | None:
        """Returns the codec of the last mix if this is that mix, and None otherwise."""
        return self._settings.last_wire if mix.part == "local" else None


def _remember[T](kept: OrderedDict[PeerId, T], peer: PeerId, value: T) -> None:
    """Stores a partner's value, and evicts the oldest beyond `RETURNING_MAX`."""
    kept[peer] = value
    kept.move_to_end(peer)
    while len(kept) > RETURNING_MAX:
        kept.popitem(last=False)
