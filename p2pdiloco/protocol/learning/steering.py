"""Adjusts the learner's batch size and learning rates to the plan and to the run's progress.

Progress is counted in tokens, so the decay of the rates ends with the run, however many members
come and go.

Members with their own data also get a factor on their rates from their gradient norms, by the rule
in `planning/member_rates.py`. Each node applies it to the heartbeats that it has, both for its own
learner and, as a synchronizer, to tell how long each contribution should be.
"""

import math

from p2pdiloco.planning.adaptive import STEP_MIN_S
from p2pdiloco.planning.member_rates import Need, member_factor
from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import SteerLearner
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import GRADIENT_NORM_MAX

DECAY_SHARE = 0.8
"""The rates fall linearly to zero over this last share of the run."""
DECAYED_SHARE = 0.9
"""A run that has merged this share of its planned tokens would gain little from a cool-down."""
DECAY_LEVELS = 256
"""The decay has this many levels, so that a fast learner is not sent a command at each step."""

NORM_SMOOTHING = 0.1
"""The weight of a new norm in its average, which so covers about ten updates."""


def decay_at(tokens: float, end_tokens: int | None) -> float:
    """Returns the factor on the peak rates. It stays above zero, so that a last step counts."""
    left = (1 - tokens / end_tokens) / DECAY_SHARE if end_tokens else 1.0
    return max(1, math.ceil(DECAY_LEVELS * min(1.0, left))) / DECAY_LEVELS


def steer(node: CoreState, tokens_merged: int) -> None:
    """Updates `node.learner.run_tokens`, and tells the learner what has changed."""
    if not (node.config.decays or node.config.autoscales):
        return
    node.learner.run_tokens = tokens_merged + _tokens_unmerged(node)
    decay = decay_at(node.learner.run_tokens, node.end_tokens) if node.config.decays else 1.0
    wanted = SteerLearner(decay, 1 if node.config.autoscales else node.config.batch_steps)
    if node.config.autoscales and node.plan:
        rate_factor = decay * node.plan.rate_factor * node.learner.member_factor
        wanted = SteerLearner(rate_factor, node.plan.batch_factor)
    if node.learner_alive and wanted != node.learner.steering:
        node.learner.steering = wanted
        node.do(wanted)


def update_member_factor(node: CoreState, event: events.StepsDone) -> None:
    """Takes in the norm of the learner's last update, and renews our own factor."""
    if not node.config.has_member_rates:
        return
    learner = node.learner
    if math.isfinite(event.gradient_norm) and event.gradient_norm > 0:
        learner.num_norms += 1
        weight = max(NORM_SMOOTHING, 1 / learner.num_norms)
        norm = min(event.gradient_norm, GRADIENT_NORM_MAX)
        learner.gradient_norm += weight * (norm - learner.gradient_norm)
    learner.member_factor = member_factor_of(node, node.me)


def member_factor_of(node: CoreState, peer: PeerId) -> float:
    """Returns the factor on a member's learning rates, which is 1 until its norm is known."""
    own = _need_of(node, peer) if node.config.has_member_rates else None
    if own is None:
        return 1.0
    peers = [node.me, *(member.peer for member, _ in node.membership.ready(node.now))]
    others = (_need_of(node, each) for each in peers if each != peer)
    return member_factor(own, filter(None, others))


def _tokens_unmerged(node: CoreState) -> float:
    """Estimates the swarm's unmerged tokens from our own, and from our part in the last merge.

    The speeds in heartbeats are not used. One false claim could otherwise decay everybody's
    learning rate to nothing.
    """
    current = [r for r in node.registers if r.chain and r.installed == r.version]
    if not current:
        return 0.0
    register = max(current, key=lambda r: node.ledger.pending[r.index])
    head = register.chain and register.chain.head
    ours = node.ledger.pending[register.index]
    merged = head.tokens_of(node.me) if head and len(head.contributors) > 1 else 0
    if head and merged:
        return ours * head.tokens / merged
    return ours * (1.0 + len(node.membership.ready(node.now)))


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
    return Need(node.keyring.invite_of(peer), norm, speed=1 / max(step_s, STEP_MIN_S))
