"""Finds the merges that another member made alone, and judges their tokens.

A member's speed is *witnessed*: it follows from its tokens in merges that others timed. Nothing
here needs the model; `model_check.py` judges that.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median_high

from p2pdiloco.protocol.events import RecordsFetched, SnapshotInfo
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.lineage import Record
from p2pdiloco.protocol.merge_limits import STEPS_RATIO_MAX
from p2pdiloco.protocol.orders import targets_of
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

SPEED_HEADROOM = 2.0
"""Lone work counts up to this multiple of the witnessed speed. Alone, a learner has no rounds to
wait for and may have its machine to itself."""
CLOCK_SLACK_S = 10.0
"""Members' clocks may differ by this much. A larger error delays the adoption of lone work."""
UNSEEN_AFTER_S = 600.0
"""A member whose speed nobody has witnessed is as fast as the fastest for this long, and after that
`STEPS_RATIO_MAX` times as fast: it may be the first with a GPU."""
LISTEN_S = 10.0
"""A newcomer listens for other members this long before it takes one's lone work from that one."""


@dataclass(frozen=True, slots=True)
class LoneWork:
    """The end of a lineage that this node has no reason to trust. `start` is its first version, and
    `invite` has made its head. It has taken at most `duration_s`."""

    invite: str
    start: int
    duration_s: float
    flaw: str | None


@dataclass
class Speeds:
    """What the trusted merges of one fragment have shown. It outlasts their records."""

    tokens_per_s: dict[str, float] = field(default_factory=dict)
    """By invite."""
    made_at_s: dict[str, float] = field(default_factory=dict)
    """By invite, the time of the last trusted merge that another has timed."""
    base: Record | None = None
    """The last merge before the lone work."""


def find(
    node: QuorumState, register: QuorumRegister, records: Sequence[Record], speeds: Speeds
) -> LoneWork | None:
    """Returns the lone work at the end of a donor's records, if some of it is new to this node."""
    if not records:
        return None
    head, lineage = records[-1], _with_ours(register, records)
    if _is_trusted(node, head, lineage) or _is_checked(register, head):
        return None
    first = len(lineage)
    while first and not _ends_lone_work(node, register, lineage[first - 1], lineage):
        first -= 1
    new = next(r for r in lineage[first:] if not _is_checked(register, r))
    is_linked = first > 0 or lineage[0].version == 1 or _is_checked(register, lineage[0])
    ours = register.chain.records if register.chain else []
    trusted = lineage[:first] if is_linked else [r for r in ours if _is_checked(register, r)]
    _observe(node, speeds, trusted, lineage, head.invite)
    now_s = node.now + node.clock_offset_s
    began_s = speeds.made_at_s.get(head.invite, lineage[first].made_at_ms / 1000)
    duration_s = max(0.0, now_s - began_s)
    makers = {r.invite for r in lineage[first:]} if is_linked else set(speeds.tokens_per_s)
    flaw = _flaw_of_tokens(head, speeds, makers, duration_s)
    return LoneWork(head.invite, new.version, duration_s, flaw)


def to_try(register: QuorumRegister, records: Sequence[Record], work: LoneWork) -> list[Record]:
    """Returns the records that a trial of the work covers. They begin with the merge before it if
    that is new too, so that its maker's snapshot will do: it may be the only one."""
    return [r for r in records if r.version >= work.start - 1 and not _is_checked(register, r)]


def for_newcomer(node: QuorumState, page: RecordsFetched, started_at: float) -> Sequence[Record]:
    """A newcomer has no model to compare with. It takes lone work as far as a donor of another
    invite has checked it, and from its maker only if nobody else is there."""
    records, p = page.records, page.fragment
    if not records or _is_trusted(node, records[-1], records):
        return records
    maker = records[-1].invite
    heard = node.membership.recent_heartbeats(node.now)
    heads = {m.peer: h.heads[p] for m, h in heard if node.invite_of(m.peer) != maker}
    held = {head.digest for head in heads.values() if head.version >= 0 and node.obeys(p, head)}
    if not held and node.now > started_at + LISTEN_S:
        return records
    sound = (r for r in records if r.digest in held or _is_trusted(node, r, records))
    last = max((record.version for record in sound), default=0)
    return [record for record in records if record.version <= last]


def credible_snapshots(node: QuorumState, page: RecordsFetched) -> Sequence[SnapshotInfo]:
    """Witnesses sign the parent of a merge. So the state of the last witnessed one rests on its
    synchronizer's word, unless it is replayed, comes from somebody else, or is on trial."""
    last = next((record for record in reversed(page.records) if record.witnesses), None)
    donor = node.invite_of(page.peer)
    if last is None or donor != last.invite or donor == node.invite_of(node.me):
        return page.snapshots
    if _is_target(node, last) or last.digest in node.registers[page.fragment].unchecked:
        return page.snapshots
    return tuple(each for each in page.snapshots if each.version != last.version)


def _is_trusted(node: QuorumState, record: Record, lineage: Sequence[Record]) -> bool:
    """Witnesses do not sign a merge's own tokens, and only its parent shows their limit."""
    is_witnessed = bool(record.witnesses) and (record.version == 1 or record is not lineage[0])
    is_own = record.invite == node.invite_of(node.me)
    return is_witnessed or is_own or _is_target(node, record)


def _is_target(node: QuorumState, record: Record) -> bool:
    """The owner vouches for the state that a rollback names."""
    return (record.version, record.digest) in targets_of(node.rollback)


def _is_checked(register: QuorumRegister, record: Record) -> bool:
    chain = register.chain
    is_held = chain is not None and chain.digest_at(record.version) == record.digest
    return is_held and record.digest not in register.unchecked


def _ends_lone_work(
    node: QuorumState, register: QuorumRegister, record: Record, lineage: Sequence[Record]
) -> bool:
    """The maker's earlier lone work is counted again, or each check would grant it new slack."""
    is_of_another = record.invite != lineage[-1].invite
    return _is_trusted(node, record, lineage) or (is_of_another and _is_checked(register, record))


def _with_ours(register: QuorumRegister, records: Sequence[Record]) -> list[Record]:
    """Returns the records after those of our own that lead to them."""
    chain, first = register.chain, records[0]
    if not chain or chain.digest_at(first.version - 1) != first.parent:
        return list(records)
    return [*(r for r in chain.records if r.version < first.version), *records]


def _observe(
    node: QuorumState,
    speeds: Speeds,
    trusted: Sequence[Record],
    lineage: Sequence[Record],
    maker: str,
) -> None:
    """Uses no time that the maker has written, and compares only times of the same clock."""
    if not trusted:
        return
    speeds.base = trusted[-1]
    timed = [r for r in trusted if r.invite != maker]
    if not timed:
        return
    speeds.made_at_s[maker] = timed[-1].made_at_ms / 1000
    shown = {each.peer: each.invite for r in (*trusted, *lineage) for each in r.credentials}
    rates: defaultdict[str, list[float]] = defaultdict(list)
    for before, after in pairwise(timed):
        period_s = (after.made_at_ms - before.made_at_ms) / 1000
        is_next = (before.digest, before.synchronizer) == (after.parent, after.synchronizer)
        if is_next and period_s > 0:
            for invite, tokens in _tokens_by_invite(node, after, shown).items():
                rates[invite].append(tokens / period_s)
    speeds.tokens_per_s |= {invite: median_high(each) for invite, each in rates.items()}


def _tokens_by_invite(
    node: QuorumState, record: Record, shown: dict[PeerId, str]
) -> dict[str, int]:
    tokens: defaultdict[str, int] = defaultdict(int)
    for part in record.contributors:
        tokens[shown.get(part.peer) or node.invite_of(part.peer)] += part.tokens
    return tokens


def _flaw_of_tokens(
    head: Record, speeds: Speeds, makers: set[str], duration_s: float
) -> str | None:
    """Without any witnessed speed there is nothing to judge by. One merge's tokens are allowed
    beside the time, for the steps that were under way."""
    known, base = speeds.tokens_per_s, speeds.base
    if not known or base is None:
        return None
    unseen_s = (STEPS_RATIO_MAX - 1) * max(0.0, duration_s - UNSEEN_AFTER_S)
    time_s = duration_s + CLOCK_SLACK_S
    possible = max(
        known[each] * time_s if each in known else max(known.values()) * (time_s + unseen_s)
        for each in (*makers, head.invite)
    )
    witnessed = max(0, head.tokens_witnessed - base.tokens_witnessed)
    claimed = head.tokens_total - base.tokens_total - witnessed
    most = int(SPEED_HEADROOM * possible) + base.tokens
    if claimed <= most:
        return None
    return f"it claims {claimed:,} tokens in {duration_s:,.0f} s, and its speed allows {most:,}"
