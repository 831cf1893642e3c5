"""Detects a stalled learner, such as an idle notebook or a hung process.

A stalled learner reports a speed of zero until its next step, like a learner that is not running.
Every strategy leaves such learners out when it plans rounds and decides which are due.
"""

from p2pdiloco.protocol import events
from p2pdiloco.protocol.state import CoreState

STILL_STEPS = 10
STILL_MIN_S = 5.0
"""A learner is stalled once it has taken no step for this long, and for `STILL_STEPS` updates."""
STILL_MIN_FIXED_S = 20.0
"""Replaces `STILL_MIN_S` with fixed rounds, so that an evaluation does not count as a stall.

In such runs, a learner that misses a round loses the work of its whole period.
"""
PATIENCE_S = 60.0
"""The extra time for a learner's first step, and for its last answer at the end of the run."""


def watch(node: CoreState, event: events.Event, is_held: bool) -> None:
    """Updates whether the learner is stalled. Call it after each event.

    `is_held` means that the learner is being made to wait, which is not a stall. Neither is
    resting, as long as the learner still takes in the merges. An evaluation never counts as a stall
    either, because the daemon ends a learner that hangs in one.
    """
    rests = node.learner.is_resting and all(r.installed == r.version for r in node.registers)
    is_evaluating = node.learner.evaluating_since is not None
    if is_held or rests or is_evaluating or _shows_life(node, event):
        node.standstill.active_at = node.now
    was_stalled = node.standstill.is_stalled
    node.standstill.is_stalled = _stands_still(node)
    if node.standstill.is_stalled and not was_stalled:
        node.standstill.step_s_before = node.step_s
        node.step_s = 0.0
        node.tokens_per_s = 0.0
    elif was_stalled and not node.standstill.is_stalled and node.learner_alive:
        node.step_s = node.step_s or node.standstill.step_s_before


def _shows_life(node: CoreState, event: events.Event) -> bool:
    """Returns whether the event shows that the learner is active.

    At the end of the run a learner takes no more steps, so its answers count instead.
    """
    if isinstance(event, events.FragmentInstalled | events.ContributionPrepared):
        return node.is_ending
    return isinstance(event, events.StepsDone | events.LearnerStarted | events.LoopEnded)


def _stands_still(node: CoreState) -> bool:
    """Returns whether the learner is stalled. In RL it never is, since it waits for rollouts."""
    if not node.learner_alive or node.settling or node.config.rolls_out:
        return False
    step_s = node.standstill.step_s_before if node.standstill.is_stalled else node.step_s
    least_s = STILL_MIN_S if node.plan else STILL_MIN_FIXED_S
    limit_s = max(least_s, STILL_STEPS * node.learner.steering.batch_factor * step_s)
    still_at = node.standstill.active_at + limit_s + (0.0 if step_s else PATIENCE_S)
    if node.end.since is None:
        return node.now > still_at
    return node.end.since > still_at and node.now > still_at + PATIENCE_S
