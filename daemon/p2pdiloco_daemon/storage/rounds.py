"""The contributions held for a round that this node runs, and their merge."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.optim.fragment_state import FragmentState, payload_digest
from p2pdiloco.optim.merge import token_weight
from p2pdiloco.optim.paging import Buffer
from p2pdiloco.optim.replica import Replica
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.lineage import Contributor, period_of


@dataclass(frozen=True, slots=True)
class Prepared:
    """An encoded outer gradient for one round: ours, or that of a group that we aggregate."""

    round: RoundId
    payload: bytes
    steps: int
    tokens: int


@dataclass(frozen=True, slots=True)
class Merge:
    """A merge made here and not committed yet."""

    payload: bytes
    digest: str
    state: FragmentState
    norm: float = 0.0
    discounted: int = 0


@dataclass(frozen=True, slots=True)
class Pulled:
    payload: Buffer
    delta: EncodedVector


@dataclass(slots=True)
class OpenRound:
    """The contributions pulled for a round, and then its merge."""

    pulled: dict[tuple[PeerId, str], Pulled] = field(default_factory=dict)
    """The contributions, by peer and, in a robust run, digest. A late pull of an earlier opening
    must not replace the payload that the record names, or an audit would convict this node."""
    merge: Merge | None = None
    aggregate: Prepared | None = None

    def deltas(self, parts: Sequence[Contributor]) -> list[EncodedVector]:
        return [self.pulled[part.peer, _digest_of(part)].delta for part in parts]

    def payloads(self, parts: Sequence[Contributor]) -> dict[str, Buffer]:
        return {_digest_of(p): self.pulled[p.peer, _digest_of(p)].payload for p in parts}


def make_merge(
    replica: Replica,
    round_id: RoundId,
    deltas: Sequence[EncodedVector],
    parts: Sequence[Contributor],
    density: float | None,
    norm_limit: float,
    rate: float | None,
) -> Merge:
    """Merges and applies, without changing the replica. This belongs in the worker thread."""
    p = round_id.fragment
    if replica.is_robust:
        merged = replica.merge_robustly(p, deltas, parts, density, norm_limit)
        payload, norm, discounted = merged.payload, merged.norm, merged.discounted
    else:
        payload, norm, discounted = replica.merge(p, _weighted(deltas, parts), density), 0.0, 0
    state = replica.apply(
        p, round_id.version, payload, period_of(parts), rate, replica.members_of(parts)
    )
    return Merge(payload, payload_digest(payload), state, norm, discounted)


def make_aggregate(
    replica: Replica,
    round_id: RoundId,
    deltas: Sequence[EncodedVector],
    parts: Sequence[Contributor],
    density: float | None,
) -> Prepared:
    """Merges a group into one contribution with the summed counters, in the worker thread."""
    p = round_id.fragment
    if replica.is_robust:
        payload = replica.aggregate_robustly(p, deltas, parts, density)
    else:
        payload = replica.aggregate(p, _weighted(deltas, parts), density)
    steps, tokens = sum(part.steps for part in parts), sum(part.tokens for part in parts)
    return Prepared(round_id, payload, steps, tokens)


def _weighted(
    deltas: Sequence[EncodedVector], parts: Sequence[Contributor]
) -> list[tuple[EncodedVector, float]]:
    return [(d, token_weight(p.tokens, p.steps)) for d, p in zip(deltas, parts, strict=True)]


def _digest_of(part: Contributor) -> str:
    return part.attestation.payload_digest if part.attestation else ""
