"""Screens the contributions that this node has pulled, beside the round."""

from collections.abc import Sequence
from random import SystemRandom

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.optim.bounds import OTHERS_MIN, size_of
from p2pdiloco.optim.screening import direction_findings, size_findings
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.lineage import Contributor
from p2pdiloco_daemon.shell.interface import Shell


class Screener:
    """It screens one round at a time and skips the rest, so it holds one round's payloads."""

    def __init__(self, shell: Shell, shares_data: bool) -> None:
        self._shell = shell
        self._shares_data = shares_data
        self._is_busy = False

    def start(self, action: actions.ScreenContributions, deltas: Sequence[EncodedVector]) -> None:
        """Returns at once. It abstains in rl, where an honest step may have no gradient, and for
        buffers, whose change follows the data and not the steps."""
        fragment = self._shell.storage.replica.fragments[action.round.fragment]
        abstains = self._shell.node.state.config.rolls_out or fragment.holds_buffers
        if self._is_busy or abstains or len(action.parts) <= OTHERS_MIN:
            return
        self._is_busy = True
        self._shell.start(self._screen(action.parts, deltas), f"screen {action.round}")

    async def _screen(self, parts: Sequence[Contributor], deltas: Sequence[EncodedVector]) -> None:
        """Each payload is a job of its own, so that merges get the worker thread in between."""
        compute, me = self._shell.storage.compute, self._shell.node.state.me
        try:
            sizes = [await compute(size_of, delta) for delta in deltas]
            findings = await compute(size_findings, parts, sizes)
            if self._shares_data:
                findings += await compute(direction_findings, parts, sizes, deltas, SystemRandom())
        finally:
            self._is_busy = False
        self._shell.post(events.ContributionsScreened(tuple(f for f in findings if f.peer != me)))
