"""Counts the tokens of a gossip run, which has no lineage to count them.

This is the grow-only counter of Shapiro et al. (2011). Each member adds to its own count, and
heartbeats pass on a sample of all counts. Of two values for the same member, the higher one wins.
Members that have left therefore still count, and nothing counts twice.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import MEMBERS_MAX
from p2pdiloco.protocol.wire import TALLIES_MAX, tag_of_peer

COUNT_MAX = 2**63 - 1


@dataclass
class Tally:
    """The token count of each member, and the sum of all counts."""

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
