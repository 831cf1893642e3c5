"""Decides what the bootstrap peer signs as the roster of a run on the members' own data.

The roster is an order, so all nodes agree on who is expected and on the end, also after a restart.
Its sizes are claims from heartbeats, which nobody can verify. They decide only the length of the
run, and `counted_tokens` bounds how much a false one adds to that.
"""

import math
import statistics
from collections.abc import Collection, Sequence

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.presence.attendance import present_invites
from p2pdiloco.protocol.signed.orders import (
    DATA_SIZE_MAX,
    ORDERS_MAX,
    ROSTER_MAX,
    DataSize,
    Roster,
    RosterEntry,
)
from p2pdiloco.protocol.state import CoreState

SIZE_RATIO_MAX = 10
"""A member's data counts as at most this many times the typical member's."""
GROWTH_MIN = 1.25
"""A listed size is replaced only by one this much larger, so that a member causes few orders."""
COOL_DOWN_FACTOR = 1.2
"""An end moves no closer than this multiple of the merged tokens, so that the rates still decay."""
ORDERS_USED_MAX = ORDERS_MAX // 4
"""Beyond this many orders only the owner causes a roster, so that members cannot fill the log."""
DOWNLOAD_ORDERS_MAX = ORDERS_USED_MAX // 4
"""Beyond this many no download is listed, so that one that keeps failing leaves room for sizes."""


def next_roster(
    node: CoreState,
    invited: Collection[str],
    epochs: float | None,
    sample_tokens: int,
    downloading: Collection[str] = (),
) -> Roster | None:
    """Returns the roster to sign now, or None if the one in force still holds.

    `invited` are the invites that are expected even before their first use. `sample_tokens` is the
    size of the data with which the owner has signed the run, or 0. `downloading` are the invites of
    those who are fetching the base model.
    """
    log = node.orders
    is_full = len(log.orders) >= ORDERS_USED_MAX and isinstance(log.orders[-1].body, Roster)
    if node.is_ending or is_full:
        return None
    present = present_invites(node)
    excuses_all = log.last_start > log.roster.last_start
    lists_downloads = len(log.orders) < DOWNLOAD_ORDERS_MAX
    entries = tuple(
        each._replace(
            is_excused=(each.is_excused or excuses_all) and each.invite not in present,
            is_downloading=lists_downloads and not each.size and each.invite in downloading,
        )
        for each in _entries(node, invited)
    )
    epoch_tokens = max(sample_tokens, sum(counted_tokens(entries, sample_tokens).values()))
    end_tokens = log.roster.end_tokens
    if epochs and epoch_tokens != log.roster.epoch_tokens:
        end_tokens = _end_for(log.roster, epochs, epoch_tokens, node.learner.run_tokens)
    roster = Roster(entries, epoch_tokens, end_tokens, log.last_start)
    return None if roster == log.roster else roster


def counted_tokens(entries: Sequence[RosterEntry], sample_tokens: int) -> dict[str, int]:
    """Returns the tokens that each invite adds to an epoch.

    The typical size is the lower median, which half of the members cannot raise. It is at least
    the owner's sample, so that they cannot lower it to nothing either. Without a sample it is the
    upper median, because a run that is too long does less harm than one that ends at once.
    """
    claims = {each.invite: each.size.tokens for each in entries if each.size}
    median = statistics.median_low if sample_tokens else statistics.median_high
    typical = max(sample_tokens, median(claims.values() or [0]))
    return {invite: min(tokens, SIZE_RATIO_MAX * typical) for invite, tokens in claims.items()}


def _end_for(before: Roster, epochs: float, epoch_tokens: int, run_tokens: float) -> int:
    """Returns the run's end once an epoch has changed to `epoch_tokens`.

    New data gets all its epochs, so a head start that was trained without it does not count.
    """
    has_grown = epoch_tokens > before.epoch_tokens
    head_start = min(run_tokens, before.epoch_tokens) if has_grown else 0
    wanted = min(head_start + epochs * epoch_tokens, ROSTER_MAX * DATA_SIZE_MAX)
    earliest = min(before.end_tokens, COOL_DOWN_FACTOR * run_tokens)
    return math.ceil(max(earliest, wanted))


def _entries(node: CoreState, invited: Collection[str]) -> list[RosterEntry]:
    """Returns the members that have ever announced data, and then those that are only invited."""
    listed = {each.invite: each for each in node.orders.roster.entries}
    entries = {invite: each for invite, each in listed.items() if _is_member(node, each)}
    for invite, sizes in _announced(node).items():
        size = _total(set(sizes.values()))  # Machines with equal sizes have the same data.
        entry = listed.get(invite, RosterEntry(invite))
        known = entry.size if invite in entries else None
        if known is None or size.tokens >= GROWTH_MIN * known.tokens:
            entries[invite] = entry._replace(peer=min(sizes), size=size)
    own = [node.invite_of(node.me)] if node.has_learner else []
    for invite in sorted({*own, *invited}):
        # A listed member that is not among the entries has been revoked, or has another invite.
        earlier = listed.get(invite, RosterEntry(invite))
        is_excused = earlier.is_excused or earlier.peer is not None
        entries.setdefault(invite, RosterEntry(invite, is_excused=is_excused))
    return list(entries.values())[:ROSTER_MAX]


def _is_member(node: CoreState, entry: RosterEntry) -> bool:
    """Returns whether the entry's node has joined, is not revoked, and still has that invite."""
    if entry.peer is None or node.orders.revocation_of(entry.peer, entry.invite):
        return False
    credential = node.credential_of(entry.peer)
    return credential is None or credential.invite == entry.invite


def _announced(node: CoreState) -> dict[str, dict[PeerId, DataSize]]:
    """Returns, by invite, the size of our own data and those in the heartbeats of live nodes."""
    sizes: dict[str, dict[PeerId, DataSize]] = {}
    if node.data_size:
        sizes[node.invite_of(node.me)] = {node.me: node.data_size}
    for member in node.membership.alive(node.now):
        invite = node.invite_of(member.peer)
        is_barred = member.peer in node.faulty or node.orders.revocation_of(member.peer, invite)
        if member.heartbeat and member.heartbeat.data_size and not is_barred:
            sizes.setdefault(invite, {})[member.peer] = member.heartbeat.data_size
    return sizes


def _total(sizes: Collection[DataSize]) -> DataSize:
    return DataSize(
        examples=min(DATA_SIZE_MAX, sum(size.examples for size in sizes)),
        tokens=min(DATA_SIZE_MAX, sum(size.tokens for size in sizes)),
    )
