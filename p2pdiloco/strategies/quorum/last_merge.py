"""Decides whether each fragment's last merge of the run is dense, and when it has been made.

Sparse rounds leave a part of what was learnt in the members' error buffers. If that part is large,
the last merge is *dense*: it sends every value, and so is the plain mean of the learners.
`due.py` decides when its round opens.
"""

from p2pdiloco.planning.link_budget import DENSE
from p2pdiloco.protocol import rollback
from p2pdiloco.protocol.ending import is_agreed, seal_in_force
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import CoreState

TURNOVERS_MIN = 32
"""A fragment's last merge is dense unless each value was sent this many times on average.

Until then, much of what the fragment has learnt is still in the members' error buffers.
"""
TURNOVERS_MIN_DECAYED = 0.25
"""Replaces `TURNOVERS_MIN` if the learning rates have decayed, which leaves less unsent."""
DENSE_UPLOADS = 6
"""A dense merge is given the time of this many uploads of the model.

That covers the contribution, the copies of the merge, and the audits.
"""


def is_dense(node: CoreState, register: FragmentProgress) -> bool:
    """Returns whether the run is ending, and the fragment's last merge is to be dense.

    If the synchronizer has decided on a dense merge, that overrides our own estimate. An agreed
    model needs none, even if the estimate has changed since, as it does with a restart.
    """
    if not (node.is_ending and node.config.autoscales and node.config.adaptive):
        return False
    density = node.config.adaptive.density
    if node.plan:
        density = node.plan.usual_density or node.plan.density
    if density is None:
        return False
    least = TURNOVERS_MIN_DECAYED if have_rates_decayed(node) else TURNOVERS_MIN
    offer = register.offer
    head = register.chain.head if register.chain else None
    is_decided = (offer and offer.is_dense) or (head and head.density == DENSE)
    # The product is the number of *turnovers*: how often each value was sent, on average.
    has_few_turnovers = register.version * density < least
    return bool(is_decided) or (has_few_turnovers and not is_agreed(node))


def extra_time_s(node: CoreState) -> float:
    """Returns the extra time that the uploads of dense last merges may take, or 0 without any."""
    if not (node.is_ending and any(is_dense(node, register) for register in node.registers)):
        return 0.0
    return DENSE_UPLOADS * node.plan.dense_s if node.plan else 0.0


def is_made(node: CoreState, register: FragmentProgress) -> bool:
    """Returns whether the fragment has had its last merge, and so takes no more rounds."""
    if not node.is_ending:
        return False
    head = register.chain.head if register.chain else None
    has_final_rollback = rollback.newest(node) and node.orders.has_final_rollback
    is_sealed = node.end.sealed_by or seal_in_force(node)
    return bool(is_sealed or has_final_rollback or (head and head.is_final))


def has_reached_end(node: CoreState, register: FragmentProgress) -> bool:
    """Returns whether the run's tokens are merged into the fragment. Without an end, they are."""
    return node.tokens_in(register) >= (node.end_tokens or 0)


def are_all_tokens_trained(node: CoreState) -> bool:
    """Returns whether the learners have trained the run's tokens, merged or not."""
    if node.end_tokens is None:
        return False
    if node.is_ending and all(has_reached_end(node, register) for register in node.registers):
        return True  # `run_tokens` lags behind the merge that has just ended the run.
    return node.learner.run_tokens >= node.end_tokens


def have_rates_decayed(node: CoreState) -> bool:
    """Returns whether the learning rates have fallen to their final value, which is near zero."""
    return node.config.decays and are_all_tokens_trained(node)
