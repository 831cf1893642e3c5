"""Decides how a slow learner takes part where rounds may be lengthened for it.

Only runs with fixed rounds or with rules older than 0.6 use this.
"""

from p2pdiloco.strategies.quorum.stragglers import UnweightedPolicy


class PatientPolicy(UnweightedPolicy):
    """Has a round wait for a slow learner that rests, and mostly for its last step of the run.

    At all other times, a slow learner answers at once.
    """

    @property
    def may_miss_last_round(self) -> bool:
        return self.node.config.divides_batch

    @property
    def is_in_update(self) -> bool:
        return not self.node.learner.is_resting

    def hold_answer_until(self) -> None:
        return None
