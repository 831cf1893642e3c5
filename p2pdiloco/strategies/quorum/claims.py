"""Caps the speeds that members claim in their heartbeats, in a robust run.

The plan depends on medians, which one member among several cannot move. It also depends on the
throughput, which one member can move, because a GPU among laptops should indeed set the pace. The
fastest member is therefore believed only as far as its speed shows in merges that other
synchronizers have made. The steps in those merges are screened.

This needs at least three members. With two, each believes the other, so that a slow member need not
lead merges to learn the pace.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Literal, TypedDict

from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Heard
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState

FRAGMENTS_READ = 4
"""A member's speed is read from the records of this many fragments."""
RECORDS_READ = 16
"""The number of newest records that are read of each, which spans several terms."""
SPEED_SLACK = 1.1
"""A claim may exceed the merged speed by this factor, since merges count only whole steps."""


class Speed(TypedDict):
    """A member's speed as merges show it."""

    steps: float
    tokens: float


class SpeedCaps:
    """Caps the highest claimed speed by that member's work per second in recent merges."""

    def __init__(self, node: CoreState) -> None:
        self.node = node
        self.measured: dict[PeerId, Speed] = {}

    def forget(self) -> None:
        """Clears the measured speeds, so that they are read from the newest merges again."""
        self.measured.clear()

    def apply(self, ready: Heard) -> Heard:
        """Returns the heartbeat of each member's fastest key, with the highest speeds capped."""
        node = self.node
        slowest_first = sorted(ready, key=lambda each: _steps_per_s(each[1].step_s))
        heard = {node.member_of(m.peer): (m, h) for m, h in slowest_first}
        if len(heard) < 2:
            return list(heard.values())

        def cap(
            unit: Literal["steps", "tokens"], own: float, claims: dict[PeerId, float]
        ) -> dict[PeerId, float]:
            """Returns the highest claim after capping, if it needs a cap."""
            top = max(claims, key=claims.__getitem__, default=None)
            second = max([own, *(claim for name, claim in claims.items() if name != top)])
            if top is None or top == heard[top][0].peer or not 0 < second < claims[top]:
                return {}  # A key that counts as a member by itself belongs to our own invite.
            if top not in self.measured:
                self.measured[top] = self._measure(top)
            believed = max(second, SPEED_SLACK * self.measured[top][unit])
            return {top: min(claims[top], believed)}

        steps = {name: _steps_per_s(h.step_s) for name, (_, h) in heard.items()}
        for name, most in cap("steps", _steps_per_s(node.step_s), steps).items():
            heard[name] = heard[name][0], replace(heard[name][1], step_s=1 / most)
        tokens = {name: h.tokens_per_s for name, (_, h) in heard.items()}
        for name, most in cap("tokens", node.tokens_per_s, tokens).items():
            heard[name] = heard[name][0], replace(heard[name][1], tokens_per_s=most)
        return list(heard.values())

    def _measure(self, member: PeerId) -> Speed:
        """Returns the work per second of the member's fastest key, in merges that others have led.

        A merge is timed from its parent, but only if the same synchronizer has made both, so that
        both times come from one clock.
        """
        node = self.node
        pairs = (pair for records in self._newest_records() for pair in pairwise(records))
        steps = tokens = 0
        elapsed_s = 0.0
        for parent, record in pairs:
            is_its_own = member in (record.invite, node.member_of(record.synchronizer))
            if is_its_own or parent.synchronizer != record.synchronizer:
                continue
            parts = [part for part in record.contributors if node.member_of(part.peer) == member]
            if parts and record.made_at_ms > parent.made_at_ms:
                steps += max(part.steps for part in parts)
                tokens += max(part.tokens for part in parts)
                elapsed_s += (record.made_at_ms - parent.made_at_ms) / 1000
        if not elapsed_s:
            return Speed(steps=0.0, tokens=0.0)
        return Speed(steps=steps / elapsed_s, tokens=tokens / elapsed_s)

    def _newest_records(self) -> list[Sequence[Record]]:
        """Returns the newest records of each fragment that is read."""
        registers = self.node.registers[:FRAGMENTS_READ]
        return [each.chain.records[-RECORDS_READ:] for each in registers if each.chain]


def _steps_per_s(step_s: float) -> float:
    return 1 / max(step_s, STEP_MIN_S) if step_s else 0.0
