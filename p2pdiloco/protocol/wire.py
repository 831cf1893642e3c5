"""The control messages that nodes send each other, and their encoding.

A message is one msgpack map of at most `MESSAGE_BYTES_MAX` bytes. Every field has a type and a
bound, which pydantic checks on arrival. A message does not name its sender, because the transport
authenticates that. Tensors never travel in messages.

Every node sends a `Heartbeat` periodically. In a round, the synchronizer sends `RoundOpened`, each
member answers with `ContributionReady` or `RoundDeclined`, and `Committed` announces the merge. A
two-stage merge adds `GroupOpened`, which goes to the aggregator of each group. Runs that gossip
send `Mixing` instead. `Disputed` reports a merge that an audit has found false, `Ordered` passes on
the owner's orders, and `Left` says that a node is leaving.

A field that is usually empty is `OMITTED_IF_EMPTY`, because its name would cost bandwidth.
The type `Seconds` also serves for rates, as any bounded number that is not negative.
"""

from dataclasses import dataclass
from itertools import takewhile
from typing import Annotated, Literal, NamedTuple

import msgpack
from pydantic import Field, PlainSerializer, TypeAdapter, ValidationError

from p2pdiloco.errors import PeerError
from p2pdiloco.planning.broadcast import TREE_NODES_MAX
from p2pdiloco.protocol.ids import (
    OMITTED_IF_EMPTY,
    Count,
    Digest,
    FragmentIndex,
    MixPart,
    PeerText,
    RoundId,
    Seconds,
    Sentence,
    sentence,
)
from p2pdiloco.protocol.signed.lineage import (
    GROUP_MAX,
    Attestation,
    Chain,
    GroupRecord,
    Record,
    Weight,
)
from p2pdiloco.protocol.signed.orders import (
    ROSTER_MAX,
    Amendment,
    DataSize,
    Order,
    OrderLog,
    Rollback,
    fingerprint,
)
from p2pdiloco.protocol.suspicion import SUSPICIONS_MAX, Suspicion

PROTOCOL_VERSION = 13
"""The one protocol that this p2pdiloco speaks. Every signed spec states it.

Raise it with any change to what members must agree on: the bytes that they exchange, the arithmetic
of a merge, which records are valid, or the keys of a spec and their meaning.
"""
MESSAGE_BYTES_MAX = 64 * 1024
"""The largest message. It fits `FRAGMENTS_MAX` heads and `SIGHTINGS_MAX` sightings."""
SIGHTINGS_MAX = 64
"""With this many sightings per heartbeat, each of 1,000 members is named within seconds."""
FRAGMENTS_MAX = 400
"""The most fragments of a run, whose heads and counters must fit into a heartbeat."""
NAME_CHARS_MAX = 64
ORDERS_AT_ONCE = 64
"""The most orders in one message."""
PROOFS_MAX = 32
"""A node keeps the proofs of this many false merges."""
TALLIES_MAX = 32
"""A heartbeat of a run that gossips carries the token counts of this many members."""
READING_SPANS_MAX = 3
"""The most spans of each kind in a `Reading`. Most of the time there is one, of six bytes."""
GRADIENT_NORM_MAX = 1e9
"""The largest gradient norm in a heartbeat."""
NodeName = Annotated[str, Field(max_length=NAME_CHARS_MAX, pattern=r"^\P{Cc}*$")]
"""A node's name. The pattern excludes control characters."""


class Head(NamedTuple):
    """The newest version of a fragment that a node holds. Its version is -1 if it holds none.

    It is a bare tuple on the wire, because every heartbeat has one for each fragment.
    """

    version: Annotated[int, Field(ge=-1, lt=2**53)]
    digest: Digest
    tokens_total: Count
    tokens_witnessed: Count = 0
    """The part of `tokens_total` that members of two invites have signed."""
    epoch: Count = 0
    """The number of the owner's rollback that the lineage follows, or 0. It is no data epoch."""

    @property
    def weight(self) -> Weight:
        # Without tokens there is no merge record, and the weight equals that of an empty chain.
        tie_break = -int(self.digest, 16) if self.tokens_total else 0
        return Weight(self.epoch, self.tokens_witnessed, self.tokens_total, tie_break)


NO_HEAD = Head(-1, "0" * 64, 0)
_ShortHead = Annotated[
    Head, PlainSerializer(lambda head: tuple(head) if any(head[3:]) else head[:3])
]
"""A head that is sent as its first three fields if `tokens_witnessed` and `epoch` are both 0.

That shortens the heartbeat, and the receiver fills in the defaults.
"""


def head_of(chain: Chain | None) -> Head:
    """Returns the head that a heartbeat announces for this chain."""
    if chain is None:
        return NO_HEAD
    epoch, tokens_witnessed, tokens_total, _ = chain.weight
    return Head(chain.version, chain.digest, tokens_total, tokens_witnessed, epoch)


class Seal(NamedTuple):
    """The bootstrap peer's word that the run has ended with a model; see `ending.py`."""

    heads: Annotated[tuple[Head, ...], Field(max_length=FRAGMENTS_MAX)]
    last_order: Count
    """The number of the owner's newest order when it sealed, or 0. Only a later one can resume."""

    def holds_under(self, log: OrderLog) -> bool:
        """Returns whether the log has no later order that may have resumed the run."""
        later = takewhile(lambda order: order.number > self.last_order, reversed(log.orders))
        return not any(isinstance(order.body, Amendment | Rollback) for order in later)


SEAL: TypeAdapter[Seal | None] = TypeAdapter(Seal | None)
"""Checks and encodes a seal or its absence, for a file or for a member that has no core yet."""


class Sighting(NamedTuple):
    """A second-hand report that `peer` was alive at its heartbeat number `sequence`.

    It is a bare tuple on the wire, because sightings are most of a large swarm's traffic. It
    includes the peer's readiness and uplink, so that members that never hear the peer directly
    still elect among the same candidates.
    """

    peer: PeerText
    incarnation: Count
    sequence: Count
    ready: bool = False
    uplink_mb_s: Seconds = 0.0


_Spans = Annotated[tuple[Count, ...], Field(max_length=2 * READING_SPANS_MAX)]


class Reading(NamedTuple):
    """Blocks of the training data, as the start and length of each span; see `Dealer`."""

    claim: _Spans
    """The blocks that the sender reads next."""
    unmerged: _Spans
    """The blocks that it has read, and that would be lost if it left."""
    read: _Spans
    """Some of the blocks that anybody has read."""


class Speed(NamedTuple):
    """A member's speed over the last minutes, as a bare tuple; see `learning/speed.py`."""

    tokens_per_s: Seconds
    is_rough: bool
    """Whether it covers too few steps to give a time left."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A node's periodic report of its own state, and of the peers that it has heard of."""

    # What every heartbeat must state.
    run_id: Annotated[str, Field(max_length=64)]
    protocol_version: Count
    incarnation: Count
    """Grows each time the sender restarts."""
    sequence: Count
    """Grows with each heartbeat."""
    name: NodeName
    ready: bool
    """Whether the sender holds every fragment and takes part in rounds."""
    uplink_mb_s: Seconds
    step_s: Seconds
    """The time of the sender's inner step, or 0 while its learner is not stepping."""
    tokens_per_s: Seconds
    """The speed of the sender's last steps, with which rounds are planned. People see `speed`."""
    local_steps: Annotated[tuple[Count, ...], Field(max_length=FRAGMENTS_MAX)]
    """For each fragment, the inner steps since the sender's learner last received it."""
    heads: Annotated[tuple[_ShortHead, ...], Field(max_length=FRAGMENTS_MAX)]
    sightings: Annotated[tuple[Sighting, ...], Field(max_length=SIGHTINGS_MAX)]

    # Who the sender is.
    kind: Literal["heartbeat"] = "heartbeat"
    is_owner: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender says that it is the owner's node. Nothing is trusted for that alone."""
    has_learner: bool = True
    """Whether the sender trains, or is about to. Otherwise it only follows the merges."""
    wants_credit: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender agrees that a model card lists its name."""

    # Its learner.
    is_loading: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender fetches the model, or starts its learner."""
    is_loaded: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender could step. It says so only where others may wait for it."""
    is_scoring: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender's learner is evaluating, or has just finished that."""
    is_resting: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender has trained its share, or ended its loop."""
    speed: Annotated[Speed | None, OMITTED_IF_EMPTY] = None
    """The sender's speed, while its learner is stepping."""
    least_steps: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """The fewest inner steps that the sender's learner combines into one optimizer update.

    It is sent as 0 if it is 1. The plan sizes its rounds by the fastest learner's updates.
    """
    shares_cores: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether merges hold up the sender's learner; see `CpuBudget`."""
    gradient_norm: Annotated[float, Field(ge=0, le=GRADIENT_NORM_MAX), OMITTED_IF_EMPTY] = 0.0
    """The norm of the sender's last gradients on its own data; see `learning/steering.py`."""

    # Its rounds.
    attempts: Annotated[tuple[Count, ...], Field(max_length=FRAGMENTS_MAX)] = ()
    """For each fragment, the highest attempt seen in the term of its next version.

    A term is a synchronizer's turn to make some versions, and an attempt is one election within it.
    """
    asks_for_time: Annotated[tuple[FragmentIndex, ...], Field(max_length=FRAGMENTS_MAX)] = ()
    """In a paced run, the fragments whose merge would now disturb the sender's other work."""
    tallies: Annotated[
        tuple[tuple[Count, Count], ...], Field(max_length=TALLIES_MAX), OMITTED_IF_EMPTY
    ] = ()
    """In a run that gossips: the `tag_of_peer` and the trained tokens of some members."""

    # Its data.
    reading: Annotated[Reading | None, OMITTED_IF_EMPTY] = None
    """The sender's report on the training data, in a run that divides it among the members."""
    data_size: Annotated[DataSize | None, OMITTED_IF_EMPTY] = None
    """The size of the sender's own data; see `presence/attendance.py`."""
    batches_tag: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """A hash of an attached script's first batches, to warn of two that draw the same data."""

    # The owner's orders, and the waits for members.
    orders: Annotated[tuple[Count, Count] | None, OMITTED_IF_EMPTY] = None
    """The length and checksum of the sender's log of orders."""
    awaits_start: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender waits for the common start of its run."""
    waits: Annotated[
        tuple[tuple[Count, Count], ...], Field(max_length=ROSTER_MAX), OMITTED_IF_EMPTY
    ] = ()
    """The tag of each absent member's invite, and the seconds left to wait; see `Attendance`."""

    # The defences against faulty members.
    suspicions: Annotated[
        tuple[Suspicion, ...], Field(max_length=SUSPICIONS_MAX), OMITTED_IF_EMPTY
    ] = ()
    proofs: Annotated[tuple[Count, ...], Field(max_length=PROOFS_MAX), OMITTED_IF_EMPTY] = ()
    """The members that the sender can prove faulty; see `tag_of_peer`."""
    is_checking: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender is checking unwitnessed work. Its heads are those that it has checked."""
    refuses_work: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender has lately refused some unwitnessed work."""

    # The end of the run; see `ending.py`.
    is_ending: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender has stopped its learner for the end of the run."""
    is_drained: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender is ready to end with its heads."""
    is_confirmed: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender has seen another node ready to end with the same heads."""
    is_sealed: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender is the owner's node, and its heads are the final model."""
    last_order: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """If `is_sealed`, the number of the owner's newest order. With `heads`, it makes a `Seal`."""

    # RL runs.
    learning_speed: Annotated[Seconds, OMITTED_IF_EMPTY] = 0.0
    """The tokens that the sender learns from in a second; see `learning/speed.py`."""
    is_behind: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the sender's learner is still busy with an earlier version."""

    @property
    def number(self) -> tuple[int, int]:
        """A number that grows with each heartbeat of a node, even across its restarts."""
        return self.incarnation, self.sequence


@dataclass(frozen=True, slots=True)
class RoundOpened:
    """The synchronizer asks for outer gradients against the version whose digest is `parent`.

    A failed round is reopened with the same id and a different `opening`. Within one opening, a
    member repeats its answer. For a new opening, it takes a new snapshot.
    """

    round: RoundId
    parent: Digest
    opening: Count = 0
    kind: Literal["round_opened"] = "round_opened"
    upstream: Annotated[PeerText | None, OMITTED_IF_EMPTY] = None
    """The synchronizer, if the sender is only the aggregator of a group."""
    is_dense: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the round is the dense last merge of a run with `inner.autoscale`."""


@dataclass(frozen=True, slots=True)
class GroupOpened:
    """The synchronizer asks the receiver to merge its own contribution with those of `members`."""

    round: RoundId
    parent: Digest
    opening: Count
    members: Annotated[tuple[PeerText, ...], Field(max_length=GROUP_MAX - 1)]
    kind: Literal["group_opened"] = "group_opened"
    is_dense: Annotated[bool, OMITTED_IF_EMPTY] = False


@dataclass(frozen=True, slots=True)
class ContributionReady:
    """A contributor reports that its outer gradient for this opening is ready to be pulled."""

    round: RoundId
    opening: Count
    steps: Annotated[int, Field(ge=1, lt=2**40)]
    tokens: Annotated[int, Field(ge=1, lt=2**50)]
    num_bytes: Annotated[int, Field(ge=1, lt=2**40)]
    step_s: Seconds
    kind: Literal["contribution_ready"] = "contribution_ready"
    group: Annotated[GroupRecord | None, OMITTED_IF_EMPTY] = None
    """The group of an aggregator, whose counters are then the group's sums."""
    attestation: Annotated[Attestation | None, OMITTED_IF_EMPTY] = None


@dataclass(frozen=True, slots=True)
class RoundDeclined:
    """A member will not contribute. `attempt` is the highest that it has seen in this term."""

    round: RoundId
    reason: Sentence
    attempt: Count = 0
    kind: Literal["round_declined"] = "round_declined"
    witness: Annotated[Attestation | None, OMITTED_IF_EMPTY] = None
    """A slow member's signature as a witness, in a robust run."""


class Descendant(NamedTuple):
    """A node of a tree that is listed in depth-first order.

    The next `num_descendants` nodes in the list are below this one.
    """

    peer: PeerText
    num_descendants: Count


@dataclass(frozen=True, slots=True)
class Committed:
    """Announces a merge record."""

    record: Record
    kind: Literal["committed"] = "committed"
    route: Annotated[Literal["pass_on", "passed_on", "stream"] | None, OMITTED_IF_EMPTY] = None
    """How the merge spreads.

    - "pass_on": the synchronizer asks the receiver to announce and serve it to everybody else.
    - "passed_on": the sender is doing that, so the receiver need not tell anybody.
    - "stream": the sender serves the merge while still receiving it, and asks the receiver to do
      the same for `descendants`.
    """
    descendants: Annotated[
        tuple[Descendant, ...], Field(max_length=TREE_NODES_MAX), OMITTED_IF_EMPTY
    ] = ()


@dataclass(frozen=True, slots=True)
class Disputed:
    """The sender found this merge false, and serves what the receiver needs to recompute it."""

    record: Record
    kind: Literal["disputed"] = "disputed"


@dataclass(frozen=True, slots=True)
class Ordered:
    """Orders of the owner that the receiver may lack."""

    orders: Annotated[tuple[Order, ...], Field(min_length=1, max_length=ORDERS_AT_ONCE)]
    kind: Literal["ordered"] = "ordered"


@dataclass(frozen=True, slots=True)
class Left:
    """The sender is leaving the run, so nobody needs to wait for it."""

    incarnation: Count
    """The incarnation that leaves. The message may arrive after the sender has restarted."""
    kind: Literal["left"] = "left"


LinkStage = Literal["open", "half", "whole", "void", "missed"]
"""How far the sender has come in an exchange of vectors with the receiver.

- "open": the sender's vector is ready.
- "half": the sender also has the receiver's vector.
- "whole": the sender has also heard "half", "whole" or "missed", and counts the exchange.
- "void": the sender does not count the exchange.
- "missed": the sender has lost the receiver's vector, and the receiver may mix alone.
"""


class Link(NamedTuple):
    """The state of an exchange of vectors with the receiver, as a bare tuple.

    `weight` is the receiver's weight in the sender's row of the mixing matrix. If the two sides
    name different weights, the smaller one applies.
    """

    fragment: FragmentIndex
    round: Annotated[int, Field(ge=0, lt=2**53)]
    part: MixPart
    stage: LinkStage
    weight: Annotated[float, Field(gt=0, le=1)]


@dataclass(frozen=True, slots=True)
class Mixing:
    """The state of the sender's gossip exchanges with the receiver."""

    links: Annotated[tuple[Link, ...], Field(min_length=1, max_length=2 * FRAGMENTS_MAX)]
    kind: Literal["mixing"] = "mixing"


_RoundMessage = RoundOpened | GroupOpened | ContributionReady | RoundDeclined
Message = Heartbeat | _RoundMessage | Committed | Disputed | Ordered | Left | Mixing
_MESSAGE: TypeAdapter[Message] = TypeAdapter(Annotated[Message, Field(discriminator="kind")])


def tag_of_peer(peer: str) -> int:
    """Returns a 56-bit hash that stands for the peer in heartbeats."""
    return int.from_bytes(fingerprint(peer)[:7])


def pack(message: Message) -> bytes:
    return bytes(msgpack.packb(_MESSAGE.dump_python(message)))


def unpack(data: bytes | memoryview) -> Message:
    """Parses a message. Raises PeerError for anything but exactly one well-formed message."""
    if len(data) > MESSAGE_BYTES_MAX:
        raise PeerError(f"a message of {len(data)} bytes; at most {MESSAGE_BYTES_MAX} are read")
    try:
        return _MESSAGE.validate_python(msgpack.unpackb(data))
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"])
        raise PeerError(sentence(f"a malformed message: {where}: {first['msg']}")) from error
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise PeerError(f"not a message: {type(error).__name__}") from error
