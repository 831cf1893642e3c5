"""Measures how fast an RL learner trains on its shares, so that the next ones can follow that.

The speed is in tokens of the episodes that had a gradient, by the time that those steps took. The
run's usual speed would not do: it includes the wait for rollouts, and groups with equal rewards,
which take no time.
"""

from p2pdiloco.protocol import events
from p2pdiloco.protocol.state import CoreState

VERSIONS_VALID = 8
"""A speed is forgotten after this many merges, so a member that was too slow is tried again."""
BEHIND_S = 10.0
"""A learner is behind if it has not taken a new version for this long. An idle one takes it at
once."""


def steps_done(node: CoreState, event: events.StepsDone) -> None:
    """Measures the steps, if they had a gradient."""
    if not (node.config.rolls_out and event.processed_tokens and event.step_s):
        return
    learner = node.learner
    if not learning_speed(node):
        learner.token_s.value = None
    learner.token_s.add(event.steps * event.step_s / event.processed_tokens)
    learner.token_s_version = node.registers[0].version


def learning_speed(node: CoreState) -> float:
    """Returns the learner's tokens per second, or 0 if that is unknown."""
    token_s = node.learner.token_s.value
    if not token_s or node.registers[0].version > node.learner.token_s_version + VERSIONS_VALID:
        return 0.0
    return 1 / token_s


def is_behind(node: CoreState) -> bool:
    """Returns whether an RL learner is still in a step that it began on an earlier version."""
    register = node.registers[0]
    is_older = register.installed is not None and register.installed < register.version
    return node.config.rolls_out and is_older and node.now > register.handed_at + BEHIND_S
