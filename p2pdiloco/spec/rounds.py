"""Derives from a spec how its rounds and merges work. Other code reads this as `RunSpec.rounds`.

With the settings of a new run, the kinds of run differ as follows:

                        quorum on data   quorum, a script   RL    gossip
    overlaps_merges     yes              yes                no    no
    are_planned         yes              yes                yes   no
    can_autoscale       yes              no                 no    no
"""

from dataclasses import dataclass
from typing import Protocol

from p2pdiloco.spec.model import AdapterSpec
from p2pdiloco.spec.optimizers import InnerSpec, OuterSpec
from p2pdiloco.spec.sync import SyncSpec
from p2pdiloco.spec.task import TaskTraits


class _Run(Protocol):
    """The parts of a `RunSpec` that decide its rounds. That class's module imports this one."""

    adapter: AdapterSpec | None
    inner: InnerSpec
    outer: OuterSpec
    sync: SyncSpec

    @property
    def traits(self) -> TaskTraits: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Rounds:
    """What follows from a spec's keys for its rounds and merges."""

    overlaps_merges: bool
    """Learners keep training while a quorum merges."""
    are_planned: bool
    """A quorum's rounds adapt to the measured speed of the members' network links."""
    can_autoscale: bool
    """The run may scale its batch, its rates and the period between its merges."""
    autoscales: bool
    """`inner.autoscale` is set and has an effect."""
    scales_outer_only: bool
    """The run has an outer EMA, so more members lengthen the outer step and not the inner ones."""
    has_forecast: bool
    """The run is of the kind for which the forecast of its speed-up was calibrated."""
    stores_momentum: bool
    """The state of a fragment includes an outer momentum."""


def rounds_of(run: _Run) -> Rounds:
    """Returns how the run's rounds work."""
    sync = run.sync
    is_quorum = sync.strategy == "quorum"
    has_outer_ema = run.outer.trend_decay > 0

    can_autoscale = is_quorum and run.traits.is_steered
    autoscales = run.inner.autoscale and sync.adaptive and can_autoscale

    uses_momentum = run.outer.momentum > 0 or has_outer_ema

    return Rounds(
        overlaps_merges=is_quorum and not run.traits.rolls_out,
        are_planned=is_quorum and sync.adaptive,
        can_autoscale=can_autoscale,
        autoscales=autoscales,
        scales_outer_only=has_outer_ema,
        has_forecast=autoscales and sync.is_sparse and run.adapter is not None and has_outer_ema,
        # The outer step of gossip always carries a momentum, even at a factor of 0.
        stores_momentum=uses_momentum or sync.gossips,
    )
