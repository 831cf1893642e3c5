"""Keeps one fallback for as long as a trial or a change of lineage needs it.

While a fallback exists, an export and a restart read that whole earlier model in place of the
current fragments. A second holder shares the first one's fallback, because the current fragments
may by then be unchecked, or a mix of two lineages.
"""

from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import DropFallback, KeepFallback
from p2pdiloco.protocol.state import CoreState


class SharedFallback:
    """Counts the holders of the fallback, and asks the shell to keep it while there are any."""

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._holders: set[object] = set()
        self._num_unanswered = 0
        self.digests: tuple[str, ...] = ()
        """The digests of the heads of the model that is kept."""
        self.failure = ""
        """Why the model could not be kept, or "" if nothing has failed."""

    @property
    def is_pending(self) -> bool:
        """Whether the shell has yet to say if it could keep the model."""
        return self._num_unanswered > 0

    @property
    def is_kept(self) -> bool:
        return bool(self._holders) and not (self.is_pending or self.failure)

    def hold(self, holder: object) -> None:
        """Adds a holder. The current model is kept, unless there is a fallback already."""
        if self.failure or not self._holders:
            self.digests = tuple(head.digest for head in self._node.heads)
            self.failure = ""
            self._num_unanswered += 1
            self._node.do(KeepFallback())
        self._holders.add(holder)

    def release(self, holder: object) -> None:
        """Removes a holder, and drops the fallback if that was the last one."""
        if self._holders == {holder}:
            self._node.do(DropFallback())
        self._holders.discard(holder)

    def answered(self, event: events.FallbackKept) -> None:
        self._num_unanswered -= 1
        if not self.is_pending:
            self.failure = event.failure
