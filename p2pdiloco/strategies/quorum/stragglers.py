"""Decides how stragglers take part in rounds that do not wait for them.

No round is lengthened for a straggler. A slow learner (`is_slow`) offers its last snapshot instead.
Any learner keeps a share of the steps that it took while a merge was in flight. Fixed rounds have
no plan, and so count no learner as slow.

The *pace* is the step time of the fast learners, by which the plan sizes its rounds. To *install* a
merge is to give it to the learner.
"""

from p2pdiloco.planning import scaling
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.learning.learner import STILL_MIN_S, STILL_STEPS
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.strategies.quorum import last_merge

SLOW_PERIODS_KEPT = 4
"""Where rounds fill the links, a slow learner keeps up to this many times H steps.

Such rounds follow each other so closely that it misses most of them.
"""
SNAPSHOT_S = 0.05
"""The time from the end of an update until its snapshots have reached the daemon."""


class StragglerPolicy:
    """Keeps the pace of the fast learners, and weights late work by its age."""

    def __init__(self, node: CoreState) -> None:
        self.node = node

    @property
    def is_slow(self) -> bool:
        """Whether rounds take this learner's last snapshot instead of waiting for its next.

        While the run trains, that is so if the learner's updates are much slower than the pace, if
        it has stalled, or if it is an attached script whose training loop has ended.
        """
        node = self.node
        if node.plan is None or node.config.rolls_out:
            return False
        is_outpaced = pace.least_steps(node) * node.step_s > node.plan.slow_step_s
        if node.is_ending:  # A step at a rate near zero is not worth the wait.
            has_decayed = last_merge.have_rates_decayed(node) and not last_merge.extra_time_s(node)
            return is_outpaced and has_decayed
        idle_s = node.now - node.learner.stepped_at
        is_stalled = idle_s > max(STILL_MIN_S, STILL_STEPS * pace.update_s(node))
        return is_stalled or bool(node.learner.at_loop_end) or is_outpaced

    @property
    def is_in_update(self) -> bool:
        """Whether the learner is in an update. One that was told to stop finishes it first."""
        learner = self.node.learner
        is_finishing = self.node.now < learner.busy_until and not learner.at_loop_end
        return not self.node.stops_learner or is_finishing

    def hold_answer_until(self) -> float | None:
        """Returns until when a slow learner holds back its answer, or None to answer at once.

        It holds back if its current update ends within the time that the round waits for the fast
        learners anyway. At the returned time it answers, whether or not the update has ended.
        """
        node = self.node
        if not node.plan or node.stops_learner:
            return None
        ends_at = node.learner.stepped_at + pace.update_s(node)
        is_in_time = node.now < ends_at <= node.now + node.plan.lead_steps * node.plan.pace_s
        return ends_at + SNAPSHOT_S if is_in_time else None

    def should_skip_install(self, register: FragmentProgress) -> bool:
        """Returns whether a slow learner has steps that missed this merge, and would miss the next.

        A learner takes a merge only between updates, and can offer nothing until it has. If its
        updates keep ending during one fragment's round, it would never be in those merges.
        """
        node = self.node
        if node.config.mixes_below_quorum or not self.is_slow:
            return False
        if not node.plan or node.stops_learner:
            return False
        if register.has_skipped_install or register.offer or register.offered_for:
            return False
        head = register.chain.head if register.chain else None
        if head is None or head.tokens_of(node.me):
            # The merge has our work from before a restart, which only an install settles.
            return False
        has_missed = register.steps > 0 and register.installed == register.version - 1
        next_round_at = node.now + node.plan.period_s - node.plan.sync_s
        return has_missed and node.learner.stepped_at + pace.update_s(node) > next_round_at

    def share_to_keep(self, register: FragmentProgress, head: Record) -> float:
        """Returns the share of its work in flight that the learner keeps when it gets `head`.

        Learners mostly learn the same things, so work counts less with each merge that it misses,
        and is dropped after a few.
        """
        node = self.node
        was_offered = register.offered_for == head.version
        if node.is_uplink_too_slow or not (was_offered or self._has_few_steps(register)):
            return 0.0
        if register.installed != register.version - 1:
            return 1.0  # All merges that arrive during one update count as one.
        periods = pace.update_s(node) / node.plan.period_s if node.plan else 0.0
        return self._usual_share(head) * scaling.age_factor(periods)

    def _has_few_steps(self, register: FragmentProgress) -> bool:
        """Returns whether the unmerged steps are few enough to be kept after missing a round.

        A member that joins only one round in `stride` may also keep the periods that it skips.
        """
        node = self.node
        periods = SLOW_PERIODS_KEPT if node.config.fills_links else 1
        periods += node.plan.stride - 1 if node.plan else 0
        return register.steps <= periods * node.times.inner_steps

    def _usual_share(self, head: Record) -> float:
        config = self.node.config
        members = config.effective_members(head) if config.autoscales else 1.0
        return config.keep_in_flight * scaling.keep_factor(members)


class UnweightedPolicy(StragglerPolicy):
    """Ignores the age of late work, in a run that scales no settings, such as that of a script."""

    def should_skip_install(self, register: FragmentProgress) -> bool:
        return False

    def share_to_keep(self, register: FragmentProgress, head: Record) -> float:
        """Lets a slow learner keep its few steps whole.

        Any other learner drops a period that has missed its round, unless the batch is divided.
        """
        are_few = self._has_few_steps(register)
        if self.is_slow and are_few:
            return 1.0
        was_offered = register.offered_for == head.version
        is_kept = was_offered or (are_few and self.node.config.divides_batch)
        return self._usual_share(head) if is_kept else 0.0
