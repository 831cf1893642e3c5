"""Decides when a member that has lost all others stops training.

Of two lineages only the heavier is kept, so whatever such a member trains will probably be
discarded. There are two exceptions. A member without partners has no rival lineage. And while a
bootstrap peer or a relay on another machine answers, it is the other members who have gone.
"""

from collections.abc import Collection, Iterable
from enum import Enum, auto

from p2pdiloco.protocol.ids import PeerId

PATIENCE_S = 600.0
"""How long a member that is cut off keeps training. This outlasts the restart of a router or a
bootstrap peer, and is only a small part of a night's work."""
NOTICE_S = 15.0
"""A shorter outage, such as a restart of p2pd or the first dials of a node, is not announced."""


class Phase(Enum):
    """Whether a member is training normally, is cut off, or has stopped to wait for the others."""

    TRAINING = auto()
    CUT_OFF = auto()
    """The member has lost all others, but is still training."""
    WAITING = auto()


class Isolation:
    """Tracks a member's partners: the learners that it has trained with, and that have not left.

    Time is added up from the calls of `update`, so a suspended process continues where it was.
    """

    def __init__(self, partners: Iterable[PeerId] = ()) -> None:
        self.partners = dict.fromkeys(partners, 0.0)
        """How long each partner has been absent while other peers were reachable."""
        self._cut_off_s = 0.0

    @property
    def phase(self) -> Phase:
        if self._cut_off_s >= PATIENCE_S:
            return Phase.WAITING
        return Phase.CUT_OFF if self._cut_off_s >= NOTICE_S else Phase.TRAINING

    @property
    def stops_in_s(self) -> float | None:
        """The time until training stops: 0 once it has, and None unless the member is cut off."""
        return max(0.0, PATIENCE_S - self._cut_off_s) if self._cut_off_s else None

    def update(
        self,
        elapsed_s: float,
        *,
        is_in_reach: bool,
        present: Collection[PeerId] = (),
        departed: Collection[PeerId] = (),
    ) -> None:
        """Updates the partners after `elapsed_s` seconds.

        `is_in_reach` says whether any peer answers. `present` are the ready learners, and
        `departed` those that have said goodbye.
        """
        absent_s = elapsed_s if is_in_reach else 0.0
        remaining = {
            peer: before_s + absent_s
            for peer, before_s in self.partners.items()
            if peer not in departed and before_s + absent_s < PATIENCE_S
        }
        self.partners = remaining | dict.fromkeys(present, 0.0)
        is_cut_off = self.partners and not is_in_reach
        self._cut_off_s = self._cut_off_s + elapsed_s if is_cut_off else 0.0

    def train_alone(self) -> None:
        """Gives up the lost partners. It does nothing unless the member is cut off."""
        if self._cut_off_s:
            self.partners = {}
            self._cut_off_s = 0.0
