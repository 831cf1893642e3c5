"""Decides what becomes of *work in flight*: the steps taken while a merge was under way."""

from p2pdiloco.planning import scaling
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState

SLOW_PERIODS_KEPT = 4
"""Where rounds fill the links, a slow learner keeps up to this many times H steps.

Such rounds follow each other so closely that it misses most of them.
"""


def share_to_keep(node: CoreState, register: FragmentProgress, is_slow: bool) -> float:
    """Returns the share of its work in flight that the learner keeps when it gets the new head.

    Learners mostly learn the same things, so work counts less with each merge that it misses, and
    is dropped after a few.

    Before the rules of 0.6, and in an attached script, a slow learner keeps its few steps whole.
    Any other learner then drops a period that has missed its round, unless the batch is divided.
    """
    head = register.chain.head if register.chain else None
    if not node.config.keep_in_flight or not head or head.parent != register.handed:
        return 0.0
    periods = SLOW_PERIODS_KEPT if node.config.fills_links else 1
    periods += node.plan.stride - 1 if node.plan else 0
    are_few = register.steps <= periods * node.times.inner_steps
    was_offered = register.offered_for == head.version
    members = node.config.effective_members(head) if node.config.autoscales else 1.0
    share = node.config.keep_in_flight * scaling.keep_factor(members)
    if node.config.features.keeps_fast_pace and node.config.autoscales:
        if node.cannot_help or not (was_offered or are_few):
            return 0.0
        return _weighted_by_age(node, register, share)
    if is_slow and are_few:
        return 1.0
    return share if was_offered or (are_few and node.config.divides_batch) else 0.0


def _weighted_by_age(node: CoreState, register: FragmentProgress, share: float) -> float:
    """Lowers the share for a learner whose update spans many periods.

    All merges that arrive during one update count as one, so only the first of them takes anything.
    """
    if register.installed != register.version - 1:
        return 1.0
    periods = node.update_s / node.plan.period_s if node.plan else 0.0
    return share * scaling.age_factor(periods)


def should_skip_install(node: CoreState, register: FragmentProgress) -> bool:
    """Returns whether a slow learner has steps that missed this merge, and would miss the next.

    A learner takes a merge only between updates, and can offer nothing until it has. If its updates
    keep ending during one fragment's round, it would never be in that fragment's merges.
    """
    config = node.config
    if not (config.features.keeps_fast_pace and config.autoscales) or config.mixes_below_quorum:
        return False
    if not node.plan or node.is_ending or node.learner.is_resting:
        return False
    if register.has_skipped_install or register.offer or register.offered_for:
        return False
    head = register.chain.head if register.chain else None
    if head is None or head.tokens_of(node.me):
        return False  # The merge has our work from before a restart, which only an install settles.
    has_missed = register.steps > 0 and register.installed == register.version - 1
    next_round_at = node.now + node.plan.period_s - node.plan.sync_s
    return has_missed and node.learner.stepped_at + node.update_s > next_round_at
