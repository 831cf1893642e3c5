"""Merge records, the chains that they form, and the rule for which of two chains wins.

A merge record is a synchronizer's signed statement that it has made one version of a fragment. Each
record names the digest of the one before it. A fragment's records thus form a chain, and this
lineage goes back to the initial weights, whose digest is in the run spec.

After a network partition there can be two chains. Every node then adopts the one with the greater
`Weight`. This module only defines and checks records; it fetches and applies nothing.

The fields of a record from `progress` on are optional, and most depend on the kind of run:

- With `security.robust`, contributors sign their counts, and a merge's norm is limited; see
  `trust/merge_limits.py`. Members of two invites also witness a merge by signing its `Subject`;
  see `trust/witnesses.py`.
- In a two-stage merge, aggregators first merge a group of members each; see `GroupRecord`.
"""

import enum
import hashlib
import itertools
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import median_low
from typing import Annotated, NamedTuple, Protocol

import msgpack
from pydantic import AfterValidator, Field, TypeAdapter, ValidationError

from p2pdiloco.errors import PeerError
from p2pdiloco.planning.member_rates import FACTOR_MAX, FACTOR_MIN
from p2pdiloco.protocol.ids import (
    OMITTED_IF_EMPTY,
    Count,
    Digest,
    FragmentIndex,
    PeerId,
    PeerText,
    RoundId,
    Sentence,
)
from p2pdiloco.protocol.signed.credentials import Credential
from p2pdiloco.protocol.signed.orders import Order

GROUP_MAX = 44
"""The most groups in a round, and the most members in a group.

That allows 1,936 members, whose merge record is still within the size limit.
"""
COUNTER_LIMIT = 2**32
"""The exclusive limit on a member's tokens and steps in one round."""

_MEMBER_HASH_BYTES = 6
_GROUP_ENTRY = struct.Struct(f"<{_MEMBER_HASH_BYTES}sI")

RECORDS_KEPT = 256
"""The records kept per fragment. A node that missed fewer can still account for its tokens."""
CONTRIBUTORS_MAX = 64
"""The most contributors to one merge. The synchronizer's downlink must carry all their payloads."""
RECORD_BYTES_MAX = 48 * 1024
"""The largest record that is accepted. It fits into one message."""
REFUSAL_BYTES_MAX = 320
"""The longest reason for a refusal, so that a record with the most refusals is not too large."""
TOKENS_MAX = 2**50
"""The most tokens of one contribution; more are a lie or a bug."""
REVERT_DEPTH = 8
"""A false merge is reverted only while it is among this many newest merges of its fragment."""

Magnitude = Annotated[float, Field(ge=0, le=1e30, allow_inf_nan=False)]
_OMITTED_IF_ONE = Field(exclude_if=lambda value: value == 1)


class Signer(Protocol):
    """Signs with this node's key, and verifies signatures by a peer id or a public key."""

    def sign(self, data: bytes) -> bytes: ...
    def verify(self, peer: PeerId, data: bytes, signature: bytes) -> bool: ...
    def verify_with_key(self, public_key: str, data: bytes, signature: bytes) -> bool: ...


class Weight(NamedTuple):
    """The rank of a lineage. Weights are compared field by field, and the greater one wins.

    A lineage that follows a later rollback by the owner has a higher `epoch`, and so beats any
    amount of work. `epoch` and `tokens_witnessed` are 0 unless the run is robust.
    """

    epoch: int = 0
    tokens_witnessed: int = 0
    tokens_total: int = 0
    tie_break: int = 0
    """The head's digest as a negative number, so that the smaller digest wins."""


class Attestation(NamedTuple):
    """A contributor's signature over its payload and counters."""

    payload_digest: Digest
    payload_bytes: Annotated[int, Field(ge=1, lt=2**40)]
    signature: Annotated[bytes, Field(max_length=64)]


@dataclass(frozen=True, slots=True)
class Contributor:
    """A peer in a merge, with its inner steps and tokens since it last received the fragment."""

    peer: PeerText
    tokens: Annotated[int, Field(ge=1, le=TOKENS_MAX)]
    steps: Annotated[int, Field(ge=1, lt=2**40)]
    attestation: Annotated[Attestation | None, OMITTED_IF_EMPTY] = None
    """The contributor's signature, in a robust run."""
    member: Annotated[int, Field(ge=0, lt=CONTRIBUTORS_MAX), OMITTED_IF_EMPTY] = 0
    """A number that all keys of one invite share in this record, if the run is robust."""
    rate: Annotated[float, Field(ge=FACTOR_MIN, le=FACTOR_MAX), _OMITTED_IF_ONE] = 1.0
    """The factor on the peer's learning rates, as the synchronizer has computed it."""


class Subject(NamedTuple):
    """The facts about a round that its contributors sign, in a robust run.

    Its fields mean what they do in `Record`. But the token counts cover the lineage only up to the
    parent, since the merge itself does not exist yet.
    """

    fragment: FragmentIndex
    version: Count
    parent: Digest
    epoch: Count
    tokens_total: Count
    tokens_attested: Count
    synchronizer: PeerText

    def __str__(self) -> str:
        return "/".join(map(str, self))


@dataclass(frozen=True, slots=True)
class Voucher:
    """The signatures of two members on the last witnessed merge of a lineage.

    An unwitnessed record carries a voucher, to prove the lineage's weight to a node that lacks the
    witnessed record.
    """

    subject: Subject
    witnesses: tuple[Contributor, Contributor]
    credentials: tuple[Credential, Credential]


def _whole_entries(members: bytes) -> bytes:
    if len(members) % _GROUP_ENTRY.size:
        raise ValueError(f"expected a multiple of {_GROUP_ENTRY.size} bytes, got {len(members)}")
    return members


@dataclass(frozen=True, slots=True)
class GroupRecord:
    """The members of one aggregator's group and their tokens, signed by that aggregator.

    A group is the first stage of a two-stage merge. The merge record embeds the records of all
    groups, so that every member can settle its ledger from the lineage alone. Each member takes ten
    bytes: its token count, and a hash of its id salted with the digest of the merge's parent.
    """

    members: Annotated[
        bytes,
        Field(min_length=_GROUP_ENTRY.size, max_length=GROUP_MAX * _GROUP_ENTRY.size),
        AfterValidator(_whole_entries),
    ]
    signature: Annotated[bytes, Field(max_length=64)]
    """The aggregator's signature over `group_bytes_to_sign`."""

    @property
    def num_members(self) -> int:
        return len(self.members) // _GROUP_ENTRY.size

    @property
    def claims(self) -> list[int]:
        """The tokens of each member."""
        return [tokens for _, tokens in _GROUP_ENTRY.iter_unpack(self.members)]

    @property
    def tokens(self) -> int:
        return sum(self.claims)

    def tokens_of(self, member_hash: bytes) -> int:
        """Returns the tokens of the member with this hash, or 0 if it is not in the group."""
        entries = _GROUP_ENTRY.iter_unpack(self.members) if member_hash in self.members else ()
        return sum(tokens for each, tokens in entries if each == member_hash)


@dataclass(frozen=True, slots=True)
class Refused:
    """A peer whose contribution was ready but not merged, and the reason."""

    peer: PeerText
    reason: Sentence


def refusal(peer: PeerId, reason: str) -> Refused:
    """Returns a `Refused` whose reason is cut short enough to fit into a record."""
    return Refused(peer, reason.encode()[:REFUSAL_BYTES_MAX].decode(errors="ignore"))


def period_of(contributors: Iterable[Contributor]) -> int:
    """Returns the median of the contributors' inner steps since the previous version."""
    return median_low(contributor.steps for contributor in contributors)


@dataclass(frozen=True)
class Record:
    """A merge record: one merge has made `version` of `fragment` from the record `parent`.

    `tokens_total` counts the tokens of all merges in this chain. `state_digest` is the digest of
    the anchor and momentum after the merge, which every replica reproduces bit for bit.
    """

    run_id: Annotated[str, Field(max_length=64)]
    fragment: FragmentIndex
    version: Annotated[int, Field(ge=1, lt=2**53)]
    parent: Digest
    payload_digest: Digest
    payload_bytes: Annotated[int, Field(ge=1, lt=2**40)]
    state_digest: Digest
    contributors: Annotated[
        tuple[Contributor, ...], Field(min_length=1, max_length=CONTRIBUTORS_MAX)
    ]
    refused: Annotated[tuple[Refused, ...], Field(max_length=CONTRIBUTORS_MAX)]
    term: Count
    attempt: Count
    """`term` and `attempt` identify the election that the synchronizer has won."""
    tokens_total: Count
    reason: Sentence
    synchronizer: PeerText
    signature: Annotated[bytes, Field(max_length=128)] = b""
    progress: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """In an adaptive run, the inner steps of all periods so far. Learning rates follow it."""
    groups: Annotated[tuple[GroupRecord, ...], Field(max_length=GROUP_MAX), OMITTED_IF_EMPTY] = ()
    """The group of each contributor in a two-stage merge, whose contributors are aggregators."""
    amendment: Annotated[Order | None, OMITTED_IF_EMPTY] = None
    """The owner's order whose learning rates apply. It is embedded, so replicas need no log."""
    is_final: Annotated[bool, OMITTED_IF_EMPTY] = False
    """Whether the round was opened as the last of its fragment."""
    density: Annotated[float, Field(ge=0, le=1), OMITTED_IF_EMPTY] = 0.0
    """In a robust run, the density to which the merge was cut. 0 stands for the spec's density."""
    norm: Annotated[Magnitude, OMITTED_IF_EMPTY] = 0.0
    """In a robust run, the norm of the decoded payload."""
    norm_limit: Annotated[Magnitude, OMITTED_IF_EMPTY] = 0.0
    """The norm to which the merge was clipped. It follows from the parent, and 0 is no limit."""
    discounted: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """Claimed tokens that do not count, because the other contributions make them implausible."""
    epoch: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """The number of the owner's rollback order that the lineage follows."""
    credentials: Annotated[tuple[Credential, ...], Field(max_length=3), OMITTED_IF_EMPTY] = ()
    """In a robust run: the synchronizer's credential, then the `witnesses`'."""
    tokens_attested: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """The tokens of the witnessed merges before this one, as its contributors have signed them.

    They become the lineage's `tokens_witnessed` if this merge is witnessed too.
    """
    voucher: Annotated[Voucher | None, OMITTED_IF_EMPTY] = None
    """The proof of the last witnessed merge, if this one is unwitnessed."""
    made_at_ms: Annotated[Count, OMITTED_IF_EMPTY] = 0
    """In a robust run, the time on the synchronizer's clock, in ms since 1970."""
    bystander: Annotated[Contributor | None, OMITTED_IF_EMPTY] = None
    """A slow member that had no new step, and witnesses the merge without being in it."""

    @cached_property
    def signed_part(self) -> bytes:
        return _packed(replace(self, signature=b""))

    @cached_property
    def digest(self) -> str:
        return hashlib.blake2b(self.signed_part, digest_size=32).hexdigest()

    @property
    def tokens(self) -> int:
        """The tokens that this merge adds to the run's total."""
        return sum(contributor.tokens for contributor in self.contributors) - self.discounted

    @property
    def round(self) -> RoundId:
        """The round that this record has ended."""
        return RoundId(self.fragment, self.version, self.term, self.attempt)

    @property
    def period_steps(self) -> int:
        """The length of this merge's period, in inner steps."""
        return period_of(self.contributors)

    @property
    def weight(self) -> Weight:
        return Weight(self.epoch, self.tokens_witnessed, self.tokens_total, -int(self.digest, 16))

    @property
    def signers(self) -> tuple[Contributor, ...]:
        """The contributors, and the bystander if there is one."""
        return (*self.contributors, self.bystander) if self.bystander else self.contributors

    @cached_property
    def witnesses(self) -> tuple[Credential, ...]:
        """The credentials of two signers with different invites.

        Empty if the merge is unwitnessed.
        """
        signed = {part.peer for part in self.signers}
        by_invite = {each.invite: each for each in self.credentials if each.peer in signed}
        return tuple(by_invite.values())[:2] if len(by_invite) > 1 else ()

    @property
    def invite(self) -> str:
        """The synchronizer's invite, in a robust run."""
        return self.credentials[0].invite if self.credentials else ""

    @property
    def subject(self) -> Subject:
        """What the contributors to this merge have signed."""
        return Subject(
            fragment=self.fragment,
            version=self.version,
            parent=self.parent,
            epoch=self.epoch,
            tokens_total=self.tokens_total - self.tokens,
            tokens_attested=self.tokens_attested,
            synchronizer=self.synchronizer,
        )

    @property
    def tokens_witnessed(self) -> int:
        """The lineage's tokens that two members have signed. Unwitnessed merges add none."""
        if self.witnesses:
            return self.tokens_attested
        return self.voucher.subject.tokens_attested if self.voucher else 0

    @property
    def num_members(self) -> int:
        """The number of learners that were merged."""
        return sum(group.num_members for group in self.groups) or len(self.contributors)

    def counted_tokens_of(self, peer: PeerId) -> int:
        """Returns how many of the peer's claimed tokens count in `tokens`.

        A record does not say whose tokens it has discounted, so the largest claims are all cut to
        the same level.
        """
        if not self.discounted:
            return self.tokens_of(peer)
        claims = [num for group in self.groups for num in group.claims]
        claims = sorted(claims or (part.tokens for part in self.contributors))
        left = self.tokens
        # A claim counts in full if it is at most an equal share of the tokens that are left.
        while len(claims) > 1 and claims[0] * len(claims) <= left:
            left -= claims.pop(0)
        return min(self.tokens_of(peer), left // len(claims))

    def tokens_of(self, peer: PeerId) -> int:
        """Returns the tokens that the peer has claimed."""
        if self.groups:
            member_hash = hash_of_member(peer, self.parent)
            return sum(group.tokens_of(member_hash) for group in self.groups)
        return sum(c.tokens for c in self.contributors if c.peer == peer)

    def refusal_of(self, peer: PeerId) -> str | None:
        """Returns why the peer's contribution was not merged, if the record says so."""
        return next((r.reason for r in self.refused if r.peer == peer), None)

    def signed(self, signer: Signer) -> Record:
        return replace(self, signature=signer.sign(self.signed_part))

    def pack(self) -> bytes:
        return _packed(self)


_RECORD = TypeAdapter(Record)


def unpack_record(data: bytes) -> Record:
    """Parses a record, and checks only its shape and bounds. Raises PeerError."""
    if len(data) > RECORD_BYTES_MAX:
        raise PeerError(f"a merge record of {len(data)} bytes; at most {RECORD_BYTES_MAX} are read")
    try:
        return _RECORD.validate_python(msgpack.unpackb(data, use_list=True))
    except (ValidationError, ValueError, TypeError, msgpack.UnpackException) as error:
        raise PeerError(f"not a merge record: {type(error).__name__}") from error


def check_record(record: Record, run_id: str, signer: Signer) -> None:
    """Raises PeerError unless the record is of this run, validly signed, and not too long."""
    num_bytes = len(record.signed_part) + len(record.signature)
    if num_bytes > RECORD_BYTES_MAX:
        raise PeerError(f"a merge record of {num_bytes} bytes; at most {RECORD_BYTES_MAX} are read")
    if record.run_id != run_id:
        raise PeerError(f"a merge record of another run; this is run {run_id[:12]}")
    if not signer.verify(record.synchronizer, record.signed_part, record.signature):
        raise PeerError("the signature on a merge record is not that of its synchronizer")


def hash_of_member(peer: PeerId, parent: str) -> bytes:
    """Returns the hash that stands for the peer in a merge that follows `parent`."""
    return hashlib.blake2b(f"{parent}/{peer}".encode(), digest_size=_MEMBER_HASH_BYTES).digest()


def pack_members(tokens: Mapping[PeerId, int], parent: str) -> bytes:
    return b"".join(
        _GROUP_ENTRY.pack(hash_of_member(peer, parent), num) for peer, num in sorted(tokens.items())
    )


def group_bytes_to_sign(run_id: str, parent: str, steps: int, members: bytes) -> bytes:
    return f"p2pdiloco group record/{run_id}/{parent}/{steps}/".encode() + members


def check_groups(record: Record, signer: Signer) -> None:
    """Raises PeerError unless each aggregator of a two-stage merge has signed its group.

    Only newly announced records get this check. For a whole page of old records, it would block the
    node for a second.
    """
    if record.groups and len(record.groups) != len(record.contributors):
        raise PeerError("a merge record without exactly one group for each aggregator")
    for part, group in zip(record.contributors, record.groups, strict=False):
        check_group(part, group, record.run_id, record.parent, signer)


def check_group(
    part: Contributor, group: GroupRecord, run_id: str, parent: str, signer: Signer
) -> None:
    """Raises PeerError unless the aggregator `part` has signed the group and its counters."""
    signed = group_bytes_to_sign(run_id, parent, part.steps, group.members)
    if group.tokens != part.tokens or not signer.verify(part.peer, signed, group.signature):
        raise PeerError("a group record that its aggregator has not signed with these counters")


def describe(record: Record) -> str:
    return f"fragment {record.fragment} v{record.version} ({record.digest[:8]})"


class Verdict(enum.Enum):
    """The relation of a record to a chain."""

    KNOWN = "known"
    EXTENDS = "extends the head"
    AHEAD = "ahead: records in between are missing"
    HEAVIER = "another lineage, heavier"
    LIGHTER = "another lineage, lighter, or old"


@dataclass
class Chain:
    """The newest records of one fragment, on the lineage that this node follows.

    `base` is the version before the first record that is kept, and `base_digest` is the digest of
    that version's record. For version 0, which has no record, it is the digest of the initial
    state.
    """

    base: int
    base_digest: str
    records: list[Record] = field(default_factory=list)

    @property
    def version(self) -> int:
        return self.base + len(self.records)

    @property
    def digest(self) -> str:
        return self.records[-1].digest if self.records else self.base_digest

    @property
    def head(self) -> Record | None:
        return self.records[-1] if self.records else None

    @property
    def tokens_total(self) -> int:
        return self.records[-1].tokens_total if self.records else 0

    @property
    def weight(self) -> Weight:
        return self.records[-1].weight if self.records else Weight()

    def record(self, version: int) -> Record | None:
        """Returns the record of this version, or None if the chain does not hold it."""
        index = version - self.base - 1
        return self.records[index] if 0 <= index < len(self.records) else None

    def digest_at(self, version: int) -> str | None:
        """Returns the digest of this version's record, or None if the chain does not know it."""
        if version == self.base:
            return self.base_digest
        record = self.record(version)
        return record.digest if record else None

    def judge(self, record: Record) -> Verdict:
        """Returns how a record relates to this chain.

        A record that is `AHEAD` may be of this lineage or of another; only the missing records can
        tell.
        """
        if self.digest_at(record.version) == record.digest:
            return Verdict.KNOWN
        if record.version == self.version + 1 and record.parent == self.digest:
            return Verdict.EXTENDS
        if record.weight < self.weight:
            return Verdict.LIGHTER
        return Verdict.AHEAD if record.version > self.version + 1 else Verdict.HEAVIER

    def append(self, record: Record) -> None:
        """Adds the next record, and drops the oldest one beyond `RECORDS_KEPT`."""
        assert record.version == self.version + 1 and record.parent == self.digest, describe(record)
        self.records.append(record)
        if len(self.records) > RECORDS_KEPT:
            first = self.records.pop(0)
            self.base = first.version
            self.base_digest = first.digest

    def common_version(self, records: Sequence[Record]) -> int | None:
        """Returns the newest version on which this chain and the contiguous `records` agree."""
        for record in reversed(records):
            if self.digest_at(record.version) == record.digest:
                return record.version
        if records and self.digest_at(records[0].version - 1) == records[0].parent:
            return records[0].version - 1
        return None


def versions_to_pin(head: Record, snapshots: Iterable[int]) -> range:
    """Returns the versions to keep on disk, so that the last witnessed merge stays reachable.

    These are the newest of `snapshots` before that merge, and the merges that lead from there to
    it. A member that has missed the witnessed merge, and refuses the unwitnessed work up to `head`,
    has no other way to reach it.
    """
    last = head.voucher.subject.version if head.voucher else 0
    if not last or head.version - last >= RECORDS_KEPT:
        return range(0)
    return range(max((v for v in snapshots if v < last), default=last), last + 1)


def check_links(records: Sequence[Record], fragment: int, check: Callable[[Record], None]) -> None:
    """Raises PeerError unless `records` are of this fragment, and each follows the one before.

    `check` is called on each record first, and raises PeerError for one that is invalid by itself.
    """
    for record in records:
        check(record)
        if record.fragment != fragment:
            raise PeerError(f"asked for fragment {fragment}, got a record of {describe(record)}")
        if record.version == 1 and record.tokens_total != record.tokens:
            raise PeerError(f"tokens_total of {describe(record)} does not add up")
    for before, after in itertools.pairwise(records):
        linked = after.version == before.version + 1 and after.parent == before.digest
        if not linked or after.tokens_total != before.tokens_total + after.tokens:
            raise PeerError(f"{describe(after)} does not follow {describe(before)}")


def _packed(record: Record) -> bytes:
    fields = _RECORD.dump_python(record)
    return bytes(msgpack.packb(fields))
