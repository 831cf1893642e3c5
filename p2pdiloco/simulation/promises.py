"""The invariants, as pure functions of the externally visible state of nodes.

The simulator and the chaos test of real processes share them. Each returns a description of the
violation, or None. Digests may be shortened, if consistently.
"""

from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass

from p2pdiloco.protocol.ledger import Totals


@dataclass(frozen=True, slots=True)
class FragmentSight:
    """A node's state of one fragment.

    `head` is the digest of the newest merge record, or of the genesis state at version 0. `state`
    is the digest of the anchor and momentum, or None if it could not be read at the same moment as
    `head`. `tokens_total` counts the tokens of all merges in the lineage.
    """

    version: int
    head: str
    state: str | None
    tokens_total: int


@dataclass(frozen=True, slots=True)
class Sight:
    """One observation of a node.

    `at` is in seconds on the clock of whoever observes, and `life` counts the node's starts. A
    missing fragment is None. `steps` counts inner steps, and may reset at a restart.
    """

    name: str
    at: float
    life: int
    fragments: tuple[FragmentSight | None, ...]
    tokens: Totals
    settled: bool
    steps: int


# -------------------------------------------------------------------- replicas


def identical_states(known: MutableMapping[tuple[int, str], str], sight: Sight) -> str | None:
    """Checks that all replicas that have ever been at the same record held the same state there.

    `known` remembers the states seen so far, by fragment and head.
    """
    for p, held in enumerate(sight.fragments):
        if held and held.state and known.setdefault((p, held.head), held.state) != held.state:
            return f"fragment {p} v{held.version}: the same record, another state"
    return None


def one_lineage(sights: Sequence[Sight]) -> str | None:
    """Checks that nodes at the same version have the same head record."""
    heads: dict[tuple[int, int], str] = {}
    for sight in sights:
        for p, held in enumerate(sight.fragments):
            if held and heads.setdefault((p, held.version), held.head) != held.head:
                return f"fragment {p} v{held.version}: {sight.name} stands on another lineage"
    return None


def on_one_chain(sights: Sequence[Sight], parents: Mapping[str, str]) -> str | None:
    """Checks that all heads of a fragment lie on the heaviest chain.

    `parents` maps each record's digest to that of its parent.
    """
    for p, column in enumerate(_columns(sights)):
        missing = [name for name, held in column if held is None]
        if missing:
            return f"fragment {p} is still missing at {missing}"
        heads = {name: held for name, held in column if held}
        newest = max(heads.values(), key=lambda h: (h.tokens_total, h.version, h.head))
        chain = {newest.head}
        step = newest.head
        while step in parents:
            step = parents[step]
            chain.add(step)
        off = [name for name, held in heads.items() if held.head not in chain]
        if off:
            return f"fragment {p}: {off} stand on another lineage"
    return None


def one_head(sights: Sequence[Sight]) -> str | None:
    """Checks that all nodes have settled on the same records."""
    for p, column in enumerate(_columns(sights)):
        if len({held.head if held else None for _, held in column}) > 1:
            versions = {name: held.version if held else None for name, held in column}
            return f"fragment {p}: different heads, at versions {versions}"
    unsettled = [sight.name for sight in sights if not sight.settled]
    return f"{unsettled} do not settle" if unsettled else None


# -------------------------------------------------------------------- tokens


def ledger_adds_up(sight: Sight) -> str | None:
    """Checks that every processed token has exactly one outcome per fragment."""
    tokens = sight.tokens
    fates = (*tokens.rejected.values(), *tokens.lost.values(), tokens.merged, tokens.pending)
    if not tokens.adds_up or min(fates) < 0:
        return f"the ledger does not add up: {tokens}"
    return None


def no_token_vanishes(before: Sight, after: Sight) -> str | None:
    """Checks that the count of processed tokens never falls, except at a restart."""
    earlier = before.tokens.processed
    later = after.tokens.processed
    if before.life == after.life and later < earlier:
        return f"{earlier} tokens had been processed, now {later}"
    return None


def ledger_meets_records(sight: Sight, merged: int) -> str | None:
    """Checks that a node's count of merged tokens matches the records of the lineage."""
    if sight.tokens.merged != merged:
        return (
            f"the records say that {merged} of its tokens are merged, its ledger says "
            f"{sight.tokens}"
        )
    return None


def ledgers_meet_lineage(sights: Sequence[Sight]) -> str | None:
    """Checks that the merged tokens in all ledgers add up to the tokens in the lineage.

    `sights` must cover every node that ever took part, and all must be at the same head.
    """
    merged = sum(sight.tokens.merged for sight in sights)
    total = sum(
        max((held.tokens_total for _, held in column if held), default=0)
        for column in _columns(sights)
    )
    if merged != total:
        return f"the lineage has {total} merged tokens, the ledgers together {merged}"
    return None


# -------------------------------------------------------------------- progress


def moved_on(before: Sequence[Sight], after: Sequence[Sight]) -> str | None:
    """Checks that every fragment has advanced to a newer version."""
    for p, (old, new) in enumerate(zip(_newest(before), _newest(after), strict=True)):
        if new <= old:
            return f"fragment {p} was not merged: it is still at v{new}"
    return None


def kept_training(before: Sight, after: Sight, steps_min: float) -> str | None:
    """Checks that the learner took `steps_min` steps between two observations, or was restarted."""
    steps = after.steps - before.steps
    if before.life == after.life and steps < steps_min:
        passed_s = after.at - before.at
        return (
            f"the learner took {steps} steps in {passed_s:.1f} s, at least {steps_min:.0f} are due"
        )
    return None


def at_most(what: str, count: float, most: float) -> str | None:
    """Checks that `count` does not exceed `most`."""
    return f"{count:g} {what}, at most {most:g} were promised" if count > most else None


def taken_in_turns(merges: Mapping[str, int], names: Iterable[str], tolerance: float) -> str | None:
    """Checks that each member's merge count is within the relative `tolerance` of the mean."""
    counts = {name: merges.get(name, 0) for name in names}
    mean = sum(counts.values()) / len(counts)
    for name, count in counts.items():
        if abs(count - mean) > tolerance * mean:
            return f"{name} made {count} merges where {mean:.1f} are its share"
    return None


# -------------------------------------------------------------------- helpers


def _columns(sights: Sequence[Sight]) -> list[list[tuple[str, FragmentSight | None]]]:
    """Returns, for each fragment, every node's name and state of that fragment."""
    num = len(sights[0].fragments) if sights else 0
    return [[(sight.name, sight.fragments[p]) for sight in sights] for p in range(num)]


def _newest(sights: Sequence[Sight]) -> list[int]:
    return [
        max((held.version for _, held in column if held), default=-1) for column in _columns(sights)
    ]
