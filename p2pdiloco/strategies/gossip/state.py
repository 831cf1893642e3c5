"""Adds the plan of adaptive gossip to the state of a node."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.pacing.adaptive import Measurements, Scale
from p2pdiloco.pacing.gossip import plan_mixes
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat

UPLOADS_AWAITED = 3
"""The last mix may take this many times as long as its uploads should."""


@dataclass
class GossipState(CoreState):
    def replan(self) -> None:
        """Adapts the rounds to the newest measurements, in a run that has adaptive ones."""
        if not (self.config.gossip and (sizes := self.config.gossip.sizes)):
            return
        heard = [heartbeat for _, heartbeat in self.membership.ready(self.now)]
        uplinks = [self.uplink_mb_s if self.ready else 0.0, *(h.uplink_mb_s for h in heard)]
        num_members = max(1, len(self.ready_peers) + self.ready)
        measured = Measurements(
            steps_s=[s for s in (self.step_s, *(h.step_s for h in heard)) if s],
            uplinks=[1e6 * mb_s for mb_s in uplinks if mb_s],
            own_uplink=1e6 * self.uplink_mb_s,
            sync_s=0.0,
            scale=self._scale(heard, num_members) if self.config.autoscales else None,
        )
        if measured.steps_s:
            self.plan = plan_mixes(self.config.times, sizes, measured, num_members)

    def _scale(self, heard: Sequence[Heartbeat], num_members: int) -> Scale:
        """Returns the scaled settings. A run without an end is taken to be half done."""
        speeds = [each for each in (self.tokens_per_s, *(h.tokens_per_s for h in heard)) if each]
        tokens = self.end_tokens or 2 * self.tokens_trained
        return Scale(
            num_members=num_members,
            effective_members=num_members,
            has_spreader=False,
            own_step_s=self.step_s,
            run_s=tokens / (num_members * statistics.median_low(speeds)) if speeds else 0.0,
        )

    @property
    def last_merge_s(self) -> float:
        """The time that the slowest member is given to upload its model in the last mix."""
        if not (self.plan and self.config.gossip and (sizes := self.config.gossip.sizes)):
            return 0.0
        return UPLOADS_AWAITED * min(len(self.ready_peers), sizes.group_max) * self.plan.dense_s
