"""Adjusts the learner's batch size and learning rates to the plan and to the run's progress.

Progress is counted in tokens, so the decay of the rates ends with the run, however many members
come and go.
"""

import math

from p2pdiloco.protocol.actions import SteerLearner
from p2pdiloco.protocol.state import CoreState

DECAY_SHARE = 0.8
"""The rates fall linearly to zero over this last share of the run."""
DECAYED_SHARE = 0.9
"""A run that has merged this share of its planned tokens would gain little from a cool-down."""
DECAY_LEVELS = 256
"""The decay has this many levels, so that a fast learner is not sent a command at each step."""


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
