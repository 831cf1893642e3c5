"""Plans the catch-up with a donor, after a join, sleep, fork or damage."""

from collections.abc import Sequence

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.events import SnapshotInfo
from p2pdiloco.protocol.signed.lineage import Chain, Record, Weight, describe

Plan = tuple[SnapshotInfo | None, tuple[Record, ...]]
"""A snapshot to load, if any, and the records whose merges to apply after it."""

APPLY_SHARE = 1 / 64
"""Applying a merge counts as downloading this share of a state, so that a long replay of tiny
merges is not taken to be free. For 5 M values with momentum, that is 0.25 s at 20 Mbit/s."""


def plan_catch_up(
    chain: Chain | None,
    records: Sequence[Record],
    snapshots: Sequence[SnapshotInfo],
    genesis_digest: str,
    fragment: int,
    *,
    replay: bool = True,
    is_corrupt: bool = False,
    begun: SnapshotInfo | None = None,
    held: Sequence[SnapshotInfo] = (),
) -> Plan | None:
    """Plans how to reach the last of a donor's checked `records`. Returns None if it is no better.

    A node on the donor's lineage replays the missing merges, which are far smaller than a snapshot.
    A node on a fork replays them from one of the snapshots that it has `held` since before the
    fork.

    If the node has no such snapshot, may not `replay`, or `is_corrupt`, it loads the donor's
    newest snapshot that a record or the spec vouches for. A snapshot whose download was `begun` is
    preferred, because a slow link would otherwise never finish one.

    Raises PeerError if there is no usable snapshot.
    """
    weight = records[-1].weight if records else Weight()
    if chain and (weight < chain.weight or (weight == chain.weight and not is_corrupt)):
        return None
    vouched = [s for s in snapshots if _vouched(s, records, genesis_digest)]
    if chain and not is_corrupt and chain.common_version(records) == chain.version:
        # We are on the donor's lineage, and only behind.
        vouched = [s for s in vouched if s.version > chain.version]
        newer = tuple(r for r in records if r.version > chain.version)
        if newer[0].tokens_total != chain.tokens_total + newer[0].tokens:
            raise PeerError(f"tokens_total of {describe(newer[0])} does not add up")
        if replay or not vouched:
            return None, newer
    elif chain and replay and not is_corrupt:
        # We are on a fork, and prefer a snapshot on our own disk from before it.
        vouched = [s for s in held if _vouched(s, records, genesis_digest)] or vouched
    if not vouched:
        raise PeerError(
            f"the donor offers no snapshot of fragment {fragment} that its {len(records)} records "
            f"or the run spec vouch for"
        )
    chosen = max(vouched, key=lambda s: (s == begun, s.version))
    return chosen, tuple(r for r in records if r.version > chosen.version)


def replay_pays(
    records: Sequence[Record], snapshots: Sequence[SnapshotInfo], state_bytes: int
) -> bool:
    """Returns whether replaying from version 0 costs less than fetching a donor's newest snapshot.

    The merges after that snapshot are needed either way.
    """
    if not records or records[0].version != 1:
        return False
    newest = max((snapshot.version for snapshot in snapshots), default=0)
    extra = [record for record in records if record.version <= newest]
    return sum(record.payload_bytes + APPLY_SHARE * state_bytes for record in extra) < state_bytes


def _vouched(snapshot: SnapshotInfo, records: Sequence[Record], genesis_digest: str) -> bool:
    """Returns whether one of the records, or the run spec, has the snapshot's digest."""
    if snapshot.version == 0:
        connected = not records or (records[0].version == 1 and records[0].parent == genesis_digest)
        return connected and snapshot.state_digest == genesis_digest
    return any(
        r.version == snapshot.version and r.state_digest == snapshot.state_digest for r in records
    )


def adopted_chain(
    before: Chain | None, lineage: Sequence[Record], version: int, genesis_digest: str
) -> Chain:
    """Returns our chain after loading `version` of `lineage`, with our records that lead to it."""
    if not lineage:
        return Chain(0, genesis_digest)
    chain = Chain(lineage[0].version - 1, lineage[0].parent)
    if before and before.digest_at(chain.base) == chain.base_digest:
        older = [r for r in before.records if r.version <= chain.base]
        chain = Chain(before.base, before.base_digest, older)
    for record in lineage:
        if record.version <= version:
            chain.append(record)
    return chain
