"""Holds the contributions of the rounds that this node runs, and computes their merges.

The synchronizer pulls contributions (`add`), computes the new state (`merge`), and then makes that
state the current one (`commit`). In a large swarm, the leader of a *group* first merges its
members' contributions into one (`aggregate`), which it then offers like its own.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.fragment_state import FragmentState, payload_digest
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor, GroupRecord, Record, period_of
from p2pdiloco_daemon.storage.node_storage import NodeStorage, Prepared


@dataclass(frozen=True, slots=True)
class Merge:
    """A merge that this node has computed, but not committed yet."""

    payload: bytes
    digest: str
    state: FragmentState
    delta: EncodedVector
    """The payload as a vector that can be decoded. The error buffer needs it after the commit."""
    norm: float = 0.0
    discounted: int = 0


@dataclass(frozen=True, slots=True)
class Pulled:
    """A checked contribution, as its raw bytes and as a vector that can be decoded."""

    payload: Buffer
    delta: EncodedVector


@dataclass(slots=True)
class OpenRound:
    """The contributions pulled for a round, and then its merge."""

    pulled: dict[tuple[PeerId, str], Pulled] = field(default_factory=dict)
    """The contributions by peer and digest, which is empty unless the run is robust. The digest
    keeps a late pull, from an earlier opening of the round, from replacing the payload that the
    record names. An audit would then convict this node."""
    merge: Merge | None = None
    aggregate: Prepared | None = None

    def deltas(self, parts: Sequence[Contributor]) -> list[EncodedVector]:
        return [self.pulled[part.peer, _digest_of(part)].delta for part in parts]

    def payloads(self, parts: Sequence[Contributor]) -> dict[str, Buffer]:
        return {_digest_of(p): self.pulled[p.peer, _digest_of(p)].payload for p in parts}


class Rounds:
    """The rounds that are open at this node. Their arithmetic runs in the worker thread."""

    def __init__(self, storage: NodeStorage) -> None:
        self._storage = storage
        self._replica = storage.replica
        self._hashing = asyncio.Lock()
        """Keeps the digests in order, so that no contribution overtakes an earlier one."""
        self.running: dict[RoundId, OpenRound] = {}

    def open(self, round_id: RoundId) -> None:
        """Starts collecting contributions for a round, until it is committed or dropped."""
        self.running.setdefault(round_id, OpenRound())

    def drop(self, round_id: RoundId) -> None:
        self.running.pop(round_id, None)

    async def add(self, round_id: RoundId, peer: PeerId, payload: Buffer) -> str:
        """Adds a pulled contribution to its round, and returns its digest. Raises PayloadError."""
        digest = await self._digest(payload)
        check = self._replica.check_contribution
        delta = await self._storage.compute(check, round_id.fragment, payload)
        round_ = self.running.get(round_id)
        if round_:  # Otherwise the round has ended meanwhile.
            round_.pulled[peer, digest] = Pulled(payload, delta)
        return digest

    async def publish(self, own: Prepared) -> str:
        """Keeps a contribution of ours for auditors, and returns its digest.

        In a run that is not robust, it keeps nothing and returns "".
        """
        digest = await self._digest(own.payload)
        if digest:
            self._storage.keep_published(own, digest)
        return digest

    async def aggregate(
        self, round_id: RoundId, parts: Sequence[Contributor], density: float | None = None
    ) -> Prepared:
        """Merges a group's contributions into one, which is kept until the round is dropped."""
        round_ = self._round(round_id)
        round_.aggregate = await self._storage.compute(
            make_aggregate, self._replica, round_id, round_.deltas(parts), parts, density
        )
        return round_.aggregate

    def aggregated(self, round_id: RoundId) -> Prepared | None:
        """Returns the result of `aggregate` for this round, if there is one."""
        round_ = self.running.get(round_id)
        return round_.aggregate if round_ else None

    async def merge(
        self,
        round_id: RoundId,
        parts: Sequence[Contributor],
        density: float | None = None,
        norm_limit: float = 0.0,
        rate: float | None = None,
        groups: Sequence[GroupRecord] = (),
    ) -> Merge:
        """Merges the contributions of `parts`, weighted by their steps and tokens, without
        committing.

        A sparse result is cut to `density`, which by default is the spec's `merge_density`.
        """
        round_ = self._round(round_id)
        deltas = round_.deltas(parts)
        round_.merge = await self._storage.compute(
            make_merge, self._replica, round_id, deltas, parts, density, norm_limit, rate, groups
        )
        return round_.merge

    def commit(self, record: Record) -> None:
        """Makes the result of our own merge the current state, and ends its round."""
        round_ = self.running.pop(record.round)
        assert round_.merge, f"{record.round} is committed before it was merged"
        self._storage.hold(round_.merge.state, record, round_.merge.delta)
        if self._replica.is_robust:
            self._storage.keep_for_audits(record.round, round_.payloads(record.contributors))

    async def _digest(self, payload: Buffer) -> str:
        """Returns a contribution's digest for the record, or "" unless the run is robust.

        The hash is quick, so it does not queue behind the worker thread's long jobs.
        """
        if not self._replica.is_robust:
            return ""
        async with self._hashing:
            return await asyncio.to_thread(payload_digest, payload)

    def _round(self, round_id: RoundId) -> OpenRound:
        if round_id not in self.running:
            raise P2PDilocoError(f"{round_id} was given up before its merge began")
        return self.running[round_id]


def make_merge(
    replica: Replica,
    round_id: RoundId,
    deltas: Sequence[EncodedVector],
    parts: Sequence[Contributor],
    density: float | None,
    norm_limit: float,
    rate: float | None,
    groups: Sequence[GroupRecord] = (),
) -> Merge:
    """Computes a merge and its state, without changing the replica.

    Call it in the worker thread.
    """
    p = round_id.fragment
    if replica.is_robust:
        merged = replica.merge_robustly(p, deltas, parts, density, norm_limit)
        payload = merged.payload
        norm = merged.norm
        discounted = merged.discounted
    else:
        payload = replica.merge(p, _weighted(replica, deltas, parts), density)
        norm = 0.0
        discounted = 0
    delta = replica.open(p, payload)
    members = replica.members_of(parts, groups)
    state = replica.apply(p, round_id.version, payload, period_of(parts), rate, members)
    return Merge(payload, payload_digest(payload), state, delta, norm, discounted)


def make_aggregate(
    replica: Replica,
    round_id: RoundId,
    deltas: Sequence[EncodedVector],
    parts: Sequence[Contributor],
    density: float | None,
) -> Prepared:
    """Merges a group into one contribution with the sum of their steps and tokens.

    Call it in the worker thread.
    """
    p = round_id.fragment
    if replica.is_robust:
        payload = replica.aggregate_robustly(p, deltas, parts, density)
    else:
        payload = replica.aggregate(p, _weighted(replica, deltas, parts), density)
    steps = sum(part.steps for part in parts)
    tokens = sum(part.tokens for part in parts)
    return Prepared(round_id, payload, steps, tokens)


def _weighted(
    replica: Replica, deltas: Sequence[EncodedVector], parts: Sequence[Contributor]
) -> list[tuple[EncodedVector, float]]:
    weights = [replica.weighting(part.tokens, part.steps) for part in parts]
    return list(zip(deltas, weights, strict=True))


def _digest_of(part: Contributor) -> str:
    return part.attestation.payload_digest if part.attestation else ""
