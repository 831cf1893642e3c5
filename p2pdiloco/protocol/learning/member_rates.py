"""Follows the gradient norms from which members with their own data get their learning rates.

`planning/member_rates.py` has the rule. Each node applies it to the heartbeats that it has, both
for its own learner and, as a synchronizer, to tell how long each contribution should be.
"""

import math

from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.planning.member_rates import Need, member_factor
from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import GRADIENT_NORM_MAX

NORM_SMOOTHING = 0.1
"""The weight of a new norm in its average, which so covers about ten updates."""


def steps_done(node: CoreState, event: events.StepsDone) -> None:
    """Takes in the norm of the learner's last update, and renews our own factor."""
    if not node.config.has_member_rates:
        return
    learner = node.learner
    if math.isfinite(event.gradient_norm) and event.gradient_norm > 0:
        learner.num_norms += 1
        weight = max(NORM_SMOOTHING, 1 / learner.num_norms)
        norm = min(event.gradient_norm, GRADIENT_NORM_MAX)
        learner.gradient_norm += weight * (norm - learner.gradient_norm)
    learner.member_factor = factor_of(node, node.me)


def factor_of(node: CoreState, peer: PeerId) -> float:
    """Returns the factor on a member's learning rates, which is 1 until its norm is known."""
    own = _need_of(node, peer) if node.config.has_member_rates else None
    if own is None:
        return 1.0
    peers = [node.me, *(member.peer for member, _ in node.membership.ready(node.now))]
    others = (_need_of(node, each) for each in peers if each != peer)
    return member_factor(own, filter(None, others))


def _need_of(node: CoreState, peer: PeerId) -> Need | None:
    """Returns what is known of a member's learner, or None if that is not stepping."""
    member = node.membership.members.get(peer)
    if peer == node.me:
        norm = node.learner.gradient_norm
        step_s = node.step_s
    elif member and member.heartbeat:
        norm = member.heartbeat.gradient_norm
        step_s = member.heartbeat.step_s
    else:
        return None
    if not (norm and step_s):
        return None
    return Need(node.invite_of(peer), norm, speed=1 / max(step_s, STEP_MIN_S))
