"""Lists the members of a run in which each has its own data, and waits for the absent ones.

The bootstrap peer signs the *roster* as an order, so all nodes agree on who is expected and on the
end, also after a restart. Its sizes are claims from heartbeats, which nobody can verify. They
decide only the length of the run, and `counted_tokens` bounds how much a false one adds to that.

An epoch covers the data of all members of the owner's roster, and a model soon forgets the data of
one that no longer trains. While a member is absent, a run that ends by its epochs therefore trains
no further than a *head start*, after which the learners rest (see `learning/allowance.py`). A run
that ends at a number of tokens, or has no end, waits for nobody. Other runs have no roster.

Each node keeps the time itself, so a wait begins and ends without the owner's machine. Heartbeats
carry the time that is left, and the shortest wins. A faulty member can thus end a wait early, but
cannot prolong it.

Without `security.robust`, as in gossip, nobody is expected before joining, and all members share
one wait.

The head start is one epoch of the present members' data; see `Attendance._head_start`. When a
newcomer announces its data, the roster moves the end back by the head start, so that the learning
rates have not yet decayed when that data is trained on. The wait for a newcomer lasts until that
roster arrives, because the run could otherwise reach its old end first.

`Attendance` keeps the waits on every node, and the bootstrap peer calls `next_roster`.
"""

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from itertools import takewhile

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning.speed import GAP_MAX_S
from p2pdiloco.protocol.names import name_list
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import (
    DATA_SIZE_MAX,
    ORDERS_MAX,
    ROSTER_MAX,
    DataSize,
    Roster,
    RosterEntry,
)
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat, tag_of_peer

WAIT_MAX_S = 3600.0
"""The longest wait for a member: enough to ask a friend back, but a small part of a night."""
DOWNLOAD_STRETCH = 4
"""A wait lasts this many times as long while a newcomer downloads: 16 GB then need 9 Mbit/s."""
REGAINED_SHARE = 0.1
"""A member regains this share of the time for which it is present, up to `WAIT_MAX_S`.

One that keeps coming and going therefore slows the run by at most this share.
"""
HEAD_START_SHARE_MAX = 0.5
"""A head start is at most this share of the run, so that the rates are still high after it."""

SIZE_RATIO_MAX = 10
"""A member's data counts as at most this many times the typical member's."""
SIZE_GROWTH_MIN = 1.25
"""A listed size is replaced only by one this much larger, so that a member causes few orders."""
COOL_DOWN_FACTOR = 1.2
"""An end moves no closer than this multiple of the merged tokens, so that the rates still decay."""
ORDERS_USED_MAX = ORDERS_MAX // 4
"""Beyond this many orders no roster directly follows another, so members cannot fill the log."""
DOWNLOAD_ORDERS_MAX = ORDERS_USED_MAX // 4
"""Beyond this many orders, rosters stop marking downloads. One that kept failing would otherwise
use up the orders that are needed to list the members' data."""


class Attendance:
    """Tracks who is absent, and maintains `node.wait`. Members are identified by their invites."""

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self.absent: list[RosterEntry] = []
        """The expected members that cannot train now, whether or not they are waited for."""
        self.awaited: list[RosterEntry] = []
        """Those of them for whom the run puts off its end."""
        self._uncounted: list[RosterEntry] = []
        """The present members whose announced data the roster does not count yet."""
        self._awaited_counts: list[RosterEntry] = []
        """Those of them for whom the run puts off its end."""
        self.invite_names: Mapping[str, str] = {}
        """At the bootstrap peer: the name that the owner gave to each invite."""
        self._present: set[str] | None = None
        """Who was here last before the run's end, or None if this node has started after it."""
        self._left_s: dict[str, float] = {}
        """For each expected invite, how much longer the run would wait for it."""
        self._joined: set[str] = set()
        """The expected invites that have announced their data."""
        self._merged: set[str] = set()
        """The present invites whose work has been merged. Only they regain time to be awaited."""
        self._tokens_merged = 0
        self._updated_at = node.now

    @property
    def left_behind(self) -> list[RosterEntry]:
        """The absent members without which the run has trained, and for which it does not wait."""
        return list(filter(self._is_left_behind, self.absent)) if self._tokens_merged else []

    def update(self, tokens_merged: int) -> None:
        """Advances the waits to the present. At the run's end, members may leave unnoticed."""
        node = self._node
        elapsed_s = min(node.now - self._updated_at, GAP_MAX_S)
        self._updated_at = node.now
        self._tokens_merged = tokens_merged
        if node.config.shares_data:
            return
        if not node.is_ending:
            self._present = _present_invites(node)
        if self._present is None or not (node.orders.roster.entries or self._left_s):
            return
        expected = [each for each in node.orders.roster.entries if each.peer not in node.faulty]
        self._count_time(expected, elapsed_s)
        self._find_absent(expected, self._present)
        self._decide()

    def heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Adopts a peer's earlier deadlines, for the members that both of us miss."""
        if sender in self._node.faulty:
            return
        theirs = dict(heartbeat.waits)
        for entry in self.absent:
            left_s = theirs.get(tag_of_peer(entry.invite), math.inf)
            # A smaller difference may be mere delay, and would add up from node to node.
            if left_s == 0 or left_s < self._left_s[entry.invite] - GAP_MAX_S:
                self._left_s[entry.invite] = left_s

    def have_all_merged_since(self, state_digests: Collection[str]) -> bool:
        """Returns whether all who have joined are in the merges after these fragment states."""
        node = self._node
        records: list[Record] = []
        for register in node.registers:
            newest_first = reversed(register.chain.records if register.chain else [])
            records += takewhile(lambda r: r.state_digest not in state_digests, newest_first)
        merged = {
            node.keyring.invite_of(peer)
            for peer in (node.me, *node.ready_peers)
            if any(record.tokens_of(peer) for record in records)
        }
        return bool(self._joined) and self._joined <= merged

    def names(self, entries: Collection[RosterEntry]) -> str:
        """Lists the members by name, and counts those whose names this node does not know."""
        names = [name for name in map(self._name, entries) if name]
        num_unnamed = len(entries) - len(names)
        if num_unnamed:
            names.append(f"{num_unnamed} invited member{'s' if num_unnamed > 1 else ''}")
        return name_list(names)

    def save(self) -> dict[str, float]:
        return {invite: left_s for invite, left_s in self._left_s.items() if left_s < WAIT_MAX_S}

    def resume(self, saved: Mapping[str, float]) -> None:
        self._left_s = {str(invite): float(left_s) for invite, left_s in saved.items()}

    def _count_time(self, expected: Collection[RosterEntry], elapsed_s: float) -> None:
        left_s = {each.invite: self._left_s.get(each.invite, WAIT_MAX_S) for each in expected}
        for entry in (*self.awaited, *self._awaited_counts):
            if entry.invite in left_s:
                left_s[entry.invite] = max(0.0, left_s[entry.invite] - elapsed_s / _stretch(entry))
        for invite in left_s.keys() & self._merged:
            left_s[invite] = min(WAIT_MAX_S, left_s[invite] + REGAINED_SHARE * elapsed_s)
        if left_s and not self._node.config.is_robust:
            # Anybody can make new keys, so all keys share one wait.
            left_s = dict.fromkeys(left_s, min(left_s.values()))
        self._left_s = left_s

    def _find_absent(self, expected: Collection[RosterEntry], present: set[str]) -> None:
        node = self._node
        self.absent = [each for each in expected if each.invite not in present]
        unsized = [each for each in expected if each.invite in present and not each.size]
        announced = _announced_sizes(node) if unsized else {}
        self._uncounted = [each for each in unsized if each.invite in announced]
        heads = [r.chain.head for r in node.registers if r.chain and r.chain.head]
        for peer in (node.me, *node.ready_peers):
            # Gossip has no merge records, so there it is enough to be present.
            if node.config.gossip or any(head.tokens_of(peer) for head in heads):
                self._merged.add(node.keyring.invite_of(peer))
        self._merged &= present - {each.invite for each in self._uncounted}
        self._joined = {each.invite for each in expected if each.size}

    def _decide(self) -> None:
        """Decides whom to wait for, and tells the user when that changes."""
        node = self._node
        could_train = bool(_present_invites(node)) and not node.pauses_learner
        may_wait = could_train and node.orders.ends_by_roster
        missed = [each for each in self.absent if not self._is_excused(each)]
        left_s = {each.invite: self._time_for(each) for each in missed if may_wait}
        node.wait.left_s = self._announced_waits(left_s)
        before = self.awaited, bool(node.wait.reason)
        self.awaited = [each for each in missed if left_s.get(each.invite)]
        self._awaited_counts = [
            each
            for each in self._uncounted
            if may_wait and not self._is_excused(each) and self._time_for(each)
        ]
        is_waiting = self.awaited or self._awaited_counts
        node.wait.head_start = self._head_start() if is_waiting else None
        must_rest = node.wait.head_start is not None and self._tokens_merged >= node.wait.head_start
        node.wait.reason = self._reason() if must_rest else ""
        if (self.awaited, must_rest) != before and could_train:
            node.note(node.wait.reason or self._how_it_continues())

    def _time_for(self, entry: RosterEntry) -> int:
        """Returns the seconds for which the run may still wait for an absent member."""
        log = self._node.orders
        return math.ceil(self._left_s[entry.invite]) if log.ends_by_roster else 0

    def _head_start(self) -> int:
        """Returns the tokens up to which the run trains while it awaits a member.

        That is one epoch of those who are present, which gives `finish` a trained model, and does
        not overfit their data. It is 0 if a run under way awaits a member that has joined, unless
        the owner's node trains. That member would refuse anybody else's unwitnessed work, because
        the model would have forgotten its data.
        """
        node = self._node
        assert node.end_tokens
        present = _present_invites(node)
        credentials = filter(None, map(node.keyring.credential_of, (node.me, *node.ready_peers)))
        is_owner_present = any(each.is_owners and each.invite in present for each in credentials)
        if self._tokens_merged and any(each.size for each in self.awaited) and not is_owner_present:
            return 0
        roster = node.orders.roster
        sizes = [each.size for each in roster.entries if each.invite in present]
        epoch_tokens = sum(size.tokens for size in sizes if size) or roster.epoch_tokens
        return min(epoch_tokens, math.ceil(HEAD_START_SHARE_MAX * node.end_tokens))

    def _announced_waits(self, waits: Mapping[str, int]) -> tuple[tuple[int, int], ...]:
        """Returns our heartbeat's `waits`. A node with too slow an uplink ends the wait for it."""
        node = self._node
        left_s = dict(waits)
        own_invite = node.keyring.invite_of(node.me)
        # Where all keys share one wait, this would end it for every absent member.
        if node.is_uplink_too_slow and node.config.is_robust and own_invite in self._left_s:
            left_s[own_invite] = 0
        return tuple((tag_of_peer(invite), seconds) for invite, seconds in left_s.items())

    def _is_excused(self, entry: RosterEntry) -> bool:
        """Returns whether the owner has ended this wait. A `start` after the roster ends all."""
        log = self._node.orders
        return entry.is_excused or log.last_start > log.roster.last_start

    def _is_left_behind(self, entry: RosterEntry) -> bool:
        node = self._node
        if self._is_excused(entry) or node.orders.has_finish:
            return True
        if node.end_tokens is None:  # An invited friend can still come at any time.
            return bool(entry.size)
        return not self._time_for(entry)

    def _how_it_continues(self) -> str:
        if self.awaited:
            return f"the run trains up to one epoch without {self.names(self.awaited)}"
        outcome = f"without {self.names(self.absent)}" if self.absent else "with all members"
        return f"the run continues {outcome}"

    def _reason(self) -> str:
        entries = self.awaited or self._awaited_counts
        longest_s = max(self._left_s[each.invite] * _stretch(each) for each in entries)
        minutes = math.ceil(longest_s / 60)
        whose = "" if self._node.config.is_owner else "The owner's "
        if not self.awaited:
            return (
                f"Waiting up to {minutes} min for the owner's machine to count the data of "
                f"{self.names(entries)}. {whose}`p2pdiloco start` continues at once."
            )
        return (
            f"Waiting up to {minutes} min for {self.names(entries)}, whose data the model "
            f"would lack. {whose}`p2pdiloco start` continues without them."
        )

    def _name(self, entry: RosterEntry) -> str | None:
        if entry.peer == self._node.me:
            return self._node.config.name
        member = self._node.membership.members.get(entry.peer) if entry.peer else None
        return self.invite_names.get(entry.invite) or (member.name if member else None)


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
    present = _present_invites(node)
    excuses_all = log.last_start > log.roster.last_start
    lists_downloads = len(log.orders) < DOWNLOAD_ORDERS_MAX
    entries = tuple(
        each._replace(
            is_excused=(each.is_excused or excuses_all) and each.invite not in present,
            is_downloading=lists_downloads and not each.size and each.invite in downloading,
        )
        for each in _roster_entries(node, invited)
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


def _present_invites(node: CoreState) -> set[str]:
    """Returns our own invite, and those with a live node whose learner holds the model."""
    alive = node.membership.alive(node.now)
    loaded = [member.peer for member in alive if member.heartbeat and member.heartbeat.is_loaded]
    own = [node.me] if node.has_learner else []
    return {node.keyring.invite_of(peer) for peer in (*own, *loaded)}


def _stretch(entry: RosterEntry) -> int:
    return DOWNLOAD_STRETCH if entry.is_downloading else 1


def _end_for(before: Roster, epochs: float, epoch_tokens: int, run_tokens: float) -> int:
    """Returns the run's end once an epoch has changed to `epoch_tokens`.

    New data gets all its epochs, so a head start that was trained without it does not count.
    """
    has_grown = epoch_tokens > before.epoch_tokens
    head_start = min(run_tokens, before.epoch_tokens) if has_grown else 0
    wanted = min(head_start + epochs * epoch_tokens, ROSTER_MAX * DATA_SIZE_MAX)
    earliest = min(before.end_tokens, COOL_DOWN_FACTOR * run_tokens)
    return math.ceil(max(earliest, wanted))


def _roster_entries(node: CoreState, invited: Collection[str]) -> list[RosterEntry]:
    """Returns the members that have ever announced data, and then those that are only invited."""
    listed = {each.invite: each for each in node.orders.roster.entries}
    entries = {invite: each for invite, each in listed.items() if _is_member(node, each)}
    for invite, sizes in _announced_sizes(node).items():
        size = _total_size(set(sizes.values()))  # Machines with equal sizes have the same data.
        entry = listed.get(invite, RosterEntry(invite))
        known = entry.size if invite in entries else None
        if known is None or size.tokens >= SIZE_GROWTH_MIN * known.tokens:
            entries[invite] = entry._replace(peer=min(sizes), size=size)
    own = [node.keyring.invite_of(node.me)] if node.has_learner else []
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
    credential = node.keyring.credential_of(entry.peer)
    return credential is None or credential.invite == entry.invite


def _announced_sizes(node: CoreState) -> dict[str, dict[PeerId, DataSize]]:
    """Returns, by invite, the size of our own data and those in the heartbeats of live nodes."""
    sizes: dict[str, dict[PeerId, DataSize]] = {}
    if node.data_size:
        sizes[node.keyring.invite_of(node.me)] = {node.me: node.data_size}
    for member in node.membership.alive(node.now):
        invite = node.keyring.invite_of(member.peer)
        is_barred = member.peer in node.faulty or node.orders.revocation_of(member.peer, invite)
        if member.heartbeat and member.heartbeat.data_size and not is_barred:
            sizes.setdefault(invite, {})[member.peer] = member.heartbeat.data_size
    return sizes


def _total_size(sizes: Collection[DataSize]) -> DataSize:
    return DataSize(
        examples=min(DATA_SIZE_MAX, sum(size.examples for size in sizes)),
        tokens=min(DATA_SIZE_MAX, sum(size.tokens for size in sizes)),
    )
