"""A node's token ledger, which records what became of every token that the node has trained.

    processed = merged + pending + rejected + lost

Fragments are merged independently, so a token can be merged into one fragment and lost from
another. The ledger therefore counts each token once per fragment, in token-fragments.

Tokens that were trained on version v of a fragment are pending until the learner receives another
version or dies. They are then settled under version v + 1, the merge that they could have been part
of. The tokens that the record of v + 1 credits to this node count as merged, and the others as
rejected or lost, each with a reason. If the node changes its lineage, the settlement is revised. If
the learner keeps a share of what it has learnt while a merge was under way, that share of the
tokens stays pending.

Gossip has no lineage. There, this node's own state carries a round's tokens, which stay pending
until another node has mixed that state into its own. From then on they count as merged. The
`Tally` adds up the tokens of all members of such a run.
"""

import heapq
import random
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT
from p2pdiloco.protocol.wire import TALLIES_MAX, tag_of_peer

# `OVERLAP`, `NOT_ASKED`, `AFTER_END` and `BRANCH` are reasons for which tokens are lost.
OVERLAP = "trained between snapshot and receipt, then overwritten"
NOT_ASKED = "not in any round before the fragment was overwritten"
AFTER_END = "trained after the fragment's last merge"
CARRIED_MAX = RECORDS_KEPT
"""Beyond this many versions per fragment, the oldest carried tokens are counted together."""
BRANCH = "merged on a lineage that lost"
REASONS_KEPT = 64
"""The most reasons kept. Each merge may bring a new one, so the rarest are counted together."""
OTHER_REASONS = "other reasons"
SUBTOTALS_MAX = 64
"""The most subtotals of merged tokens that are kept per fragment, for use in a rollback.

They lie `RECORDS_KEPT` versions apart, and so cover days.
"""

COUNT_MAX = 2**63 - 1
"""The largest count of a tally that a heartbeat can carry."""


def kept_counters(share: float, steps: int, tokens: int) -> tuple[int, int]:
    """Returns the steps and tokens that count if a learner keeps this share of them."""
    kept_tokens = int(share * tokens)
    return (max(1, round(share * steps)), kept_tokens) if kept_tokens > 0 else (0, 0)


@dataclass(slots=True)
class Settlement:
    """What became of the tokens that this node trained towards one version of a fragment."""

    tokens: int = 0
    merged: int = 0
    fates: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The unmerged tokens by ("rejected" or "lost", reason). With `merged` they sum to `tokens`."""

    def add(self, tokens: int, merged: int, offered: int, kind: str, reason: str) -> None:
        """Adds `tokens`, of which `offered` were offered to a round and `merged` were merged.

        Those that were offered but not merged count as `kind`, which is "rejected" or "lost", for
        `reason`. The rest are lost: for `OVERLAP` if any were offered, and otherwise for `reason`.
        """
        offered = min(max(offered, merged), tokens)
        self.tokens += tokens
        self.merged += merged
        self._put(kind, reason, offered - merged)
        self._put("lost", OVERLAP if offered else reason, tokens - offered)

    def revise(self, merged: int, reason: str = BRANCH) -> int:
        """Sets the number of merged tokens. Tokens that are no longer merged are lost for `reason`.

        Returns by how much `tokens` had to grow to cover `merged`. That happens after a crash
        between a contribution and the next save of the ledger.
        """
        grown = max(0, merged - self.tokens)
        self.tokens += grown
        change = merged - self.merged - grown
        self.merged = merged
        if change < 0:
            self._put("lost", reason, -change)
        # If more tokens are merged than before, they are taken from the unmerged ones, beginning
        # with those that a change of lineage had lost.
        for fate in sorted(self.fates, key=lambda fate: (fate != ("lost", BRANCH), fate)):
            taken = min(max(change, 0), self.fates[fate])
            self.fates[fate] -= taken
            change -= taken
        self.fates += Counter()  # This drops the entries that have fallen to zero.
        return grown

    def _put(self, kind: str, reason: str, tokens: int) -> None:
        if tokens:
            self.fates[kind, reason] += tokens


@dataclass(frozen=True, slots=True)
class Totals:
    """The sums of a ledger, in token-fragments. `rejected` and `lost` are by reason."""

    processed: int
    merged: int
    pending: int
    rejected: Mapping[str, int]
    lost: Mapping[str, int]

    @property
    def adds_up(self) -> bool:
        fates = sum(self.rejected.values()) + sum(self.lost.values())
        return self.processed == self.merged + self.pending + fates


class Ledger:
    """Accounts for a node's tokens.

    The newest `RECORDS_KEPT` settlements of each fragment can be revised. Older ones are compacted
    into a single sum.

    A settlement changes only between `_withdraw` and `_deposit`, which keep the sums and the saved
    form current. The cost of `totals` and `save` therefore does not grow with the number of merges.
    """

    def __init__(self, num_fragments: int):
        self.pending = [0] * num_fragments
        self.carried: list[dict[int, int]] = [{} for _ in range(num_fragments)]
        """The carried tokens of each fragment, by the version that contains them."""
        self._processed = 0
        self._merged = 0
        self._fates: Counter[tuple[str, str]] = Counter()
        self._recent: list[dict[int, Settlement]] = [{} for _ in range(num_fragments)]
        self._saved: list[dict[str, Any]] = [{} for _ in range(num_fragments)]
        """`_recent` as plain data."""
        self._old = Settlement()
        """The sum of all compacted settlements."""
        self._compacted_until = [0] * num_fragments
        """For each fragment, the newest version whose settlement is compacted into `_old`."""
        self._subtotals: list[list[tuple[int, int]]] = [[] for _ in range(num_fragments)]
        """Each fragment's subtotals, oldest first: a version, and the merged tokens up to it."""

    def step(self, fragment: int, tokens: int) -> None:
        """Adds newly trained tokens to the fragment's pending ones."""
        self.pending[fragment] += tokens
        self._processed += tokens

    def settle(
        self,
        fragment: int,
        version: int,
        *,
        merged: int,
        offered: int,
        kind: str,
        reason: str,
        kept: int = 0,
    ) -> None:
        """Settles the pending tokens under `version`, except for the `kept` ones.

        The tokens were trained on `version - 1`. `Settlement.add` explains the other arguments.
        """
        tokens = self.pending[fragment] - kept
        self.pending[fragment] = kept
        settlement = self._withdraw(fragment, version)
        # `merged` is the version's total, of which an earlier call may have counted a part.
        already = settlement.merged
        settlement.add(tokens, min(max(merged - already, 0), tokens), offered, kind, reason)
        self._processed += settlement.revise(merged)
        self._deposit(fragment, version, settlement)

    def revise(self, fragment: int, version: int, merged: int, reason: str = BRANCH) -> None:
        """Records that the lineage credits us with `merged` tokens in a settled version.

        If we never settled that many, the others were trained between the last save and a crash.
        """
        known = self._recent[fragment].get(version)
        # There is nothing to record, or the settlement has been compacted and cannot be revised.
        if known is None and (not merged or version <= self._compacted_until[fragment]):
            return
        if known is None or merged != known.merged:
            settlement = self._withdraw(fragment, version)
            self._processed += settlement.revise(merged, reason)
            self._deposit(fragment, version, settlement)

    def carry(self, fragment: int, version: int) -> None:
        """Moves all pending tokens into this node's state of `version`, which nobody else has."""
        carried = self.carried[fragment]
        tokens = self.pending[fragment]
        self.pending[fragment] = 0
        if tokens:
            carried[version] = carried.get(version, 0) + tokens
        if len(carried) > CARRIED_MAX:
            oldest, next_oldest = sorted(carried)[:2]
            carried[next_oldest] += carried.pop(oldest)

    def share(self, fragment: int, version: int) -> None:
        """Counts the tokens carried up to `version` as merged: another node has mixed them."""
        for made in [v for v in self.carried[fragment] if v <= version]:
            tokens = self.carried[fragment].pop(made)
            settlement = self._withdraw(fragment, made)
            settlement.add(tokens, tokens, tokens, "lost", NOT_ASKED)
            self._deposit(fragment, made, settlement)

    def lose_after(self, fragment: int, version: int, reason: str) -> None:
        """Counts the tokens that were merged into or carried in later versions as lost."""
        for later in [v for v in self._recent[fragment] if v > version]:
            self.revise(fragment, later, 0, reason)
        self.lose_carried(fragment, version, reason)

    def go_back(self, fragment: int, version: int) -> None:
        """Counts all tokens that were merged after `version` as lost, for the owner's rollback.

        This also works for versions whose settlements have been compacted. Their tokens are
        interpolated between two subtotals.
        """
        self.lose_after(fragment, version, BRANCH)
        if version >= self._compacted_until[fragment]:
            return
        staying = _interpolated(self._subtotals[fragment], version)
        while self._recent[fragment]:  # They would crowd out the lower versions that follow.
            self._compact_oldest(fragment)
        subtotals = self._subtotals[fragment]
        lost = min(subtotals[-1][1] - staying, self._old.merged) if subtotals else 0
        self._old.revise(self._old.merged - lost)
        self._merged -= lost
        self._fates += {("lost", BRANCH): lost}
        earlier = [subtotal for subtotal in subtotals if subtotal[0] < version]
        subtotals[:] = [*earlier, (version, staying)]
        self._compacted_until[fragment] = version

    def lose_carried(self, fragment: int, version: int, reason: str) -> None:
        """Counts the tokens that are carried in later versions as lost."""
        for later in [v for v in self.carried[fragment] if v > version]:
            tokens = self.carried[fragment].pop(later)
            settlement = self._withdraw(fragment, later)
            settlement.add(tokens, 0, tokens, "lost", reason)
            self._deposit(fragment, later, settlement)

    def totals(self, closed: Collection[int] = ()) -> Totals:
        """Returns the sums, in which the pending tokens of `closed` fragments count as lost.

        A fragment is closed if the run has finished and the learner holds its last version. Its
        tokens are not settled, because the owner may still extend the run.
        """
        late = sum(self.pending[fragment] for fragment in closed)
        split: dict[str, dict[str, int]] = {"rejected": {}, "lost": {}}
        for (kind, reason), tokens in sorted(self._fates.items()):
            split[kind][reason] = tokens
        if late:
            split["lost"][AFTER_END] = late
        pending = sum(self.pending) - late + sum(sum(each.values()) for each in self.carried)
        return Totals(self._processed, self._merged, pending, split["rejected"], split["lost"])

    def _withdraw(self, fragment: int, version: int) -> Settlement:
        """Takes a settlement out of the sums, to be changed and deposited again."""
        settlement = self._recent[fragment].pop(version, None) or Settlement()
        self._merged -= settlement.merged
        self._fates -= settlement.fates
        return settlement

    def _deposit(self, fragment: int, version: int, settlement: Settlement) -> None:
        """Puts a settlement into the sums, and compacts the oldest ones if there are too many."""
        self._merged += settlement.merged
        self._fates += settlement.fates
        recent = self._recent[fragment]
        saved = self._saved[fragment]
        recent[version] = settlement
        saved[str(version)] = _saved(settlement)
        while len(recent) > RECORDS_KEPT:
            self._compact_oldest(fragment)

    def _compact_oldest(self, fragment: int) -> None:
        """Adds the fragment's oldest settlement to `_old`, and moves or adds a subtotal."""
        oldest = self._compacted_until[fragment] = min(self._recent[fragment])
        old = self._recent[fragment].pop(oldest)
        del self._saved[fragment][str(oldest)]
        self._old.tokens += old.tokens
        self._old.merged += old.merged
        self._old.fates.update(old.fates)
        self._put_rare_reasons_together()
        subtotals = self._subtotals[fragment][-SUBTOTALS_MAX:] or [(oldest - 1, 0)]
        self._subtotals[fragment] = subtotals
        newest = max(oldest, subtotals[-1][0]), subtotals[-1][1] + old.merged
        # The newest subtotal moves along until it is `RECORDS_KEPT` versions after the one before.
        if len(subtotals) > 1 and oldest <= subtotals[-2][0] + RECORDS_KEPT:
            subtotals.pop()
        subtotals.append(newest)

    def _put_rare_reasons_together(self) -> None:
        old = self._old.fates
        named = [fate for fate in old if fate[1] != OTHER_REASONS]
        # Within the limit, the count is not positive, and `nsmallest` returns nothing.
        rare = heapq.nsmallest(len(named) - REASONS_KEPT, named, key=lambda fate: (old[fate], fate))
        for kind, reason in rare:
            tokens = old.pop((kind, reason))
            old[kind, OTHER_REASONS] += tokens
            self._fates += {(kind, OTHER_REASONS): tokens}
            self._fates -= {(kind, reason): tokens}

    def save(self) -> dict[str, Any]:
        """Returns a copy as plain data for JSON."""
        return {
            "processed": self._processed,
            "pending": list(self.pending),
            "carried": [{str(v): n for v, n in each.items()} for each in self.carried],
            "forgotten": list(self._compacted_until),
            "marks": [
                [number for subtotal in each for number in subtotal] for each in self._subtotals
            ],
            "old": _saved(self._old),
            "recent": [dict(saved) for saved in self._saved],
        }

    @classmethod
    def load(cls, saved: Mapping[str, Any]) -> Ledger:
        """Inverts `save`. Bad data raises KeyError, TypeError, ValueError or OverflowError."""
        ledger = cls(len(saved["pending"]))
        ledger._processed = int(saved["processed"])
        ledger.pending = [int(tokens) for tokens in saved["pending"]]
        ledger.carried = [
            {int(version): int(tokens) for version, tokens in each.items()}
            for each in saved["carried"]
        ]
        ledger._compacted_until = [int(version) for version in saved["forgotten"]]
        for fragment, flat in enumerate(saved.get("marks", ())[: len(ledger.pending)]):
            # Zipping one iterator with itself turns the flat list back into pairs.
            ledger._subtotals[fragment] = list(zip(*[map(int, flat)] * 2, strict=True))
        ledger._old = _loaded(saved["old"])
        ledger._merged = ledger._old.merged
        ledger._fates = Counter(ledger._old.fates)
        for fragment, recent in enumerate(saved["recent"]):
            for version, settlement in recent.items():
                ledger._deposit(fragment, int(version), _loaded(settlement))
        totals = ledger.totals()
        counts = [*ledger.pending, *(n for each in ledger.carried for n in each.values())]
        if not totals.adds_up or min(counts, default=0) < 0 or totals.merged < 0:
            raise ValueError(f"a ledger that does not add up: {totals}")
        return ledger


@dataclass
class Tally:
    """Counts the tokens of a whole gossip run, which has no lineage to count them.

    This is the grow-only counter of Shapiro et al. (2011). Each member adds to its own count, and
    heartbeats pass on a sample of all counts. Of two values for the same member, the higher one
    wins. Members that have left therefore still count, and nothing counts twice.
    """

    counts: dict[int, int] = field(default_factory=dict)
    """Each member's tokens, by `tag_of_peer`. Beyond `MEMBERS_MAX`, the smallest is dropped."""
    total: int = 0

    def add(self, me: PeerId, tokens: int) -> None:
        tag = tag_of_peer(me)
        self.take([(tag, min(self.counts.get(tag, 0) + tokens, COUNT_MAX))])

    def take(self, counts: Iterable[tuple[int, int]]) -> None:
        """Takes in (tag, count) pairs, and keeps the higher count for each tag."""
        for tag, count in counts:
            gain = count - self.counts.get(tag, 0)
            if gain > 0:
                self.counts[tag] = count
                self.total += gain
            if len(self.counts) > MEMBERS_MAX:
                self.total -= self.counts.pop(min(self.counts, key=self.counts.__getitem__))

    def sample(self, me: PeerId, rng: random.Random) -> tuple[tuple[int, int], ...]:
        """Returns all counts, or if they are too many, our own and a random few."""
        tags = list(self.counts)
        if len(tags) > TALLIES_MAX:
            tags = [tag_of_peer(me), *rng.sample(tags, TALLIES_MAX - 1)]
        return tuple((tag, self.counts.get(tag, 0)) for tag in tags)


def _interpolated(subtotals: Sequence[tuple[int, int]], version: int) -> int:
    """Estimates the merged tokens up to `version` from the two subtotals around it."""
    for (start, before), (stop, after) in pairwise(subtotals):
        if version < stop:
            return before + (after - before) * max(0, version - start) // max(1, stop - start)
    return subtotals[-1][1] if subtotals else 0


def _saved(settlement: Settlement) -> dict[str, Any]:
    fates = [[kind, reason, tokens] for (kind, reason), tokens in settlement.fates.items()]
    return {"tokens": settlement.tokens, "merged": settlement.merged, "fates": fates}


def _loaded(saved: Mapping[str, Any]) -> Settlement:
    fates = Counter({(str(kind), str(reason)): int(n) for kind, reason, n in saved["fates"]})
    return Settlement(int(saved["tokens"]), int(saved["merged"]), fates)
