"""A swarm at home that fine-tunes with LoRA: its members' speeds, links and absences."""

from dataclasses import dataclass, field
from typing import Any

REAL_VALUES = 21_000_000
"""The size of the adapter that the links carry."""
BATCH_SIZE, STEP_S = 4, 1.0
AWAY_SHARE = 1 / 3


@dataclass(frozen=True)
class AdapterCell:
    """The members have the time in which the fastest makes `steps` steps."""

    speeds: tuple[float, ...] = (1.0,) * 4
    uplink_mbit_s: float = 20.0
    steps: int = 600
    is_relayed: bool = False
    """Whether all traffic between members passes through the bootstrap peer."""
    slowness: float = 1.0
    """The factor on the time of every step."""
    uplinks_mbit_s: tuple[float, ...] = ()
    """Of each member, if they differ from the bootstrap peer's."""
    late: tuple[float, ...] = ()
    """The share of the run after which each learner starts."""
    away: tuple[float, ...] = ()
    """The share of the run after which each node is killed, to return after `AWAY_SHARE`."""
    overhead: float = 0.0
    """The fixed cost of a pass, as a share of the default batch's time without it."""
    has_grace: bool = True
    """Whether rounds wait for more than their quorum."""
    has_free_merges: bool = False
    """Whether merges take no processor time, which shows what that time costs."""
    settings: dict[str, Any] = field(default_factory=dict)

    @property
    def limit(self) -> float:
        """The summed throughput, in units of the fastest member."""
        missed = self.late or (AWAY_SHARE if self.away else 0.0,) * len(self.speeds)
        return sum(speed * (1 - share) for speed, share in zip(self.speeds, missed, strict=True))

    @property
    def run_s(self) -> float:
        """The time of the fastest member's `steps`, at the default batch."""
        return self.steps * STEP_S * self.slowness * (1 + self.overhead)

    def speeds_at(self, share: float) -> tuple[float, ...]:
        """Returns the speeds of the members that train after this share of the run."""
        absences = [(0.0, end) for end in self.late] or [(s, s + AWAY_SHARE) for s in self.away]
        absent = {i for i, (start, end) in enumerate(absences) if start <= share < end}
        return tuple(speed for i, speed in enumerate(self.speeds) if i not in absent)
