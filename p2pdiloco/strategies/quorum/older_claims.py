"""Caps a claimed speed by the member's share of the work in merges, without using a clock.

Only runs with fixed rounds or with rules older than 0.6 use this.
"""

from collections import Counter

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.strategies.quorum.claims import Speed, SpeedCaps


class RelativeSpeedCaps(SpeedCaps):
    """Measures speeds as multiples of the next member's, which must be in most merges for that."""

    def _limit(self, merged: float, second: float) -> float:
        return second * merged

    def _measure(self, member: PeerId) -> Speed:
        """Returns the member's work as a multiple of the next member's, in merges led by others."""
        node = self.node
        steps = Counter[PeerId]()
        tokens = Counter[PeerId]()
        for record in (record for records in self._newest_records() for record in records):
            is_merged = any(node.member_of(part.peer) == member for part in record.contributors)
            is_its_own = member in (record.invite, node.member_of(record.synchronizer))
            # The first merge is left out, because it shows who began first and not who is faster.
            if is_merged and record.version > 1 and not is_its_own:
                for part in record.contributors:
                    steps[part.peer] += part.steps
                    tokens[part.peer] += part.tokens

        def ratio(sums: Counter[PeerId]) -> float:
            own = max(
                (num for peer, num in sums.items() if node.member_of(peer) == member), default=0
            )
            other = max(
                (num for peer, num in sums.items() if node.member_of(peer) != member), default=0
            )
            return max(1.0, own / other) if other else 1.0

        return Speed(steps=ratio(steps), tokens=ratio(tokens))
