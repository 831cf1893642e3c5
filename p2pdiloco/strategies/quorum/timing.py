"""Decides whom a synchronizer invites and how long it waits, in fixed and in adaptive runs.

In a robust run it also waits for a second member, so that its merge is witnessed.
"""

from collections.abc import Sequence
from statistics import median_low

from p2pdiloco.pacing import schedule
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.strategies.quorum import last_merge
from p2pdiloco.strategies.quorum.round import GATHER_MIN_S, PULL_MIN_S, Round
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState

IMPATIENT_MIN_S = 20.0
"""A live synchronizer is skipped once a fragment has been due for at least this long."""
FIRST_SYNC_S = 60.0
"""The time that an adaptive run allows for a merge, until it has measured one."""
INVITED_FROM = 4
"""Invitees are drawn from the most recently heard members, this many for each place in a round.

Those members come in random order, and are the likeliest to be alive.
"""
GROUP_PATIENCE = 3
"""Aggregators get this many times as long as members, because each runs a whole round."""
WAIT_PATIENCE = 3
"""The uploads for which learners wait may take this many times as long as planned."""
PULL_BYTES_PER_S_MIN = 64e3
"""An adaptive round waits long enough for a usual payload to arrive at this rate, 0.5 Mbit/s."""

WITNESS_WAIT_MAX_S = 600.0
"""The longest wait for a second member. One that is evaluating or in a trial gets all of it."""
OUTAGE_S = 10.0
"""A second member is still waited for this long after its timeout.

Outages of a few seconds are common at home, and an unwitnessed merge would cost that member several
evaluations.
"""


class FixedTiming:
    """Times rounds by Decoupled DiLoCo's rules, with H and tau as the spec has them."""

    def __init__(self, node: QuorumState) -> None:
        self.node = node
        self.launched_at = float("-inf")
        """When this node last opened a round."""

    def stall_timeout_s(self) -> float:
        """Returns how long a fragment may be due before its synchronizer is skipped.

        A round waits for the links three times: for the reports, for the downloads, and for its
        merge to spread.
        """
        period_s = pace.period_s(self.node)
        return max(IMPATIENT_MIN_S, 2 * period_s) + 3 * self.node.membership.lag_s

    def is_in_round(self, register: QuorumRegister) -> bool:
        """Returns whether we lead a round of the fragment or have offered to one."""
        return bool(register.offer or register.round)

    def launch_spacing(self, num_owned: int) -> tuple[float, float]:
        """Returns when a round was last opened, and the shortest time until the next may open."""
        node = self.node
        floor_s = schedule.launch_floor_s(node.times, pace.nominal_step_s(node), num_owned)
        return self.launched_at, floor_s

    def has_two_stages(self) -> bool:
        """Returns whether the swarm is so large that its rounds need aggregators."""
        return False

    def invitees(self) -> Sequence[PeerId]:
        """Returns the other members that a round may ask.

        They may be on any head, since the last heartbeat over a slow link may be old.
        """
        node = self.node
        most = INVITED_FROM * node.config.contributors_max
        heard = node.membership.recent_heartbeats(node.now, most)
        return [m.peer for m, h in heard if h.ready]

    def grace_until(self, round_: Round, quorum_s: float) -> float:
        """Returns the end of the grace window of a round that has just reached its quorum."""
        node = self.node
        sync_s = node.clocks.sync_s.value
        step_s = pace.swarm_step_s(node)
        return node.now + schedule.grace_s(node.config.times, step_s, quorum_s, sync_s)

    def pull_s(self, round_: Round) -> float:
        """Returns how long the round waits for the contributions that it has admitted."""
        node = self.node
        return max(PULL_MIN_S, 8 * (node.clocks.sync_s.value or 0.0)) + node.membership.lag_s


class AdaptiveTiming(FixedTiming):
    """Times rounds by the node's plan, or like `FixedTiming` until there is one."""

    def stall_timeout_s(self) -> float:
        """Allows more time in a larger swarm, where some nodes always plan too short a period."""
        node = self.node
        timeout_s = max(super().stall_timeout_s(), IMPATIENT_MIN_S * node.membership.slowness)
        timeout_s += WAIT_PATIENCE * node.plan.wait_s if node.plan else 0.0
        return timeout_s + (0.0 if node.syncs_s else FIRST_SYNC_S) + last_merge.extra_time_s(node)

    def is_in_round(self, register: QuorumRegister) -> bool:
        """Ignores an old offer, which would keep the next synchronizer from its turn."""
        is_recent = self.node.now <= register.invited_at + gather_timeout_s(self.node)
        return is_recent and super().is_in_round(register)

    def launch_spacing(self, num_owned: int) -> tuple[float, float]:
        """Counts the rounds of all synchronizers, which share the members' uplinks."""
        node = self.node
        if not node.plan:
            return super().launch_spacing(num_owned)
        launched_at = max(self.launched_at, node.launch_seen_at)
        if self._is_swarm_idle():
            return launched_at, 0.0
        share = schedule.FLOOR_SHARE_FULL if node.config.fills_links else schedule.FLOOR_SHARE
        floor_s = schedule.launch_floor_s(
            node.times, pace.nominal_step_s(node), node.times.num_fragments, share
        )
        return launched_at, floor_s

    def _is_swarm_idle(self) -> bool:
        """Returns whether all learners rest and no round is open, so that waiting gains nothing."""
        node = self.node
        if not node.learner.is_resting or any(map(self.is_in_round, node.registers)):
            return False
        return all(heartbeat.is_resting for _, heartbeat in node.membership.ready(node.now))

    def has_two_stages(self) -> bool:
        node = self.node
        num_others = node.keyring.count_members(node.ready_peers)
        return not node.times.slack_steps and num_others >= node.config.contributors_max

    def invitees(self) -> Sequence[PeerId]:
        """Returns all members that are ready."""
        return self.node.ready_peers

    def grace_until(self, round_: Round, quorum_s: float) -> float:
        """Adds the planned grace, and twice `quorum_s` for machines that encode more slowly."""
        plan = self.node.plan
        if not plan:
            return super().grace_until(round_, quorum_s)
        grace_s = plan.grace_s + self.node.membership.lag_s
        return self.node.now + grace_s * _patience(round_) + 2 * quorum_s

    def pull_s(self, round_: Round) -> float:
        """Returns a limit that drops a slow upload before the members give up on the round."""
        node = self.node
        if not node.plan:
            return super().pull_s(round_)
        usual_bytes = median_low(report.num_bytes for report in round_.reports.values())
        most_s = node.plan.period_s if node.syncs_s else FIRST_SYNC_S
        pull_s = usual_bytes / PULL_BYTES_PER_S_MIN * _patience(round_)
        return (
            max(PULL_MIN_S, min(pull_s, most_s), last_merge.extra_time_s(node) / 2)
            + node.membership.lag_s
        )


def timing_of(node: QuorumState) -> FixedTiming:
    return AdaptiveTiming(node) if node.config.adaptive else FixedTiming(node)


def gather_timeout_s(node: QuorumState) -> float:
    """Returns how long a round waits for its quorum."""
    overlap_s = node.times.overlap_steps * pace.nominal_step_s(node)
    return max(GATHER_MIN_S, 4 * overlap_s) + node.membership.lag_s


def dense_gather_s(node: QuorumState) -> float:
    """Returns the extra time for which each stage of a dense round waits for its members.

    The previous merge may be queued behind the dense uploads of other fragments.
    """
    return last_merge.extra_time_s(node) / 3


def needs_witness(node: QuorumState, register: QuorumRegister) -> bool:
    """Returns whether the round that is about to open must be signed by two members.

    It must while another member is online, unless we have already waited long enough for that
    member. A synchronizer without a working learner need not wait, as it is the witness itself.
    """
    if not node.config.is_robust or node.is_ending:
        return False
    if (node.stall.is_stalled or not node.learner_alive) and not register.local_steps:
        return False
    own = node.keyring.invite_of(node.me)
    others = [h for invite, h in node.merge_partners(OUTAGE_S) if invite != own] or _joining(node)
    if not others:
        return False
    if register.first_try[0] != register.version:
        register.first_try = register.version, node.now
    patience_s = gather_timeout_s(node) + 2 * min(heartbeat.step_s for heartbeat in others)
    if register.version and all(h.ready and not h.step_s for h in others):
        # Their learners may hang. We must merge before they skip us as synchronizer for being late.
        patience_s /= 2
    if any(heartbeat.is_checking or heartbeat.is_scoring for heartbeat in others):
        patience_s = WITNESS_WAIT_MAX_S
    _, waiting_since = register.first_try
    return node.now < waiting_since + min(patience_s, WITNESS_WAIT_MAX_S)


def _patience(round_: Round) -> int:
    return GROUP_PATIENCE if round_.groups else 1


def _joining(node: QuorumState) -> list[Heartbeat]:
    """Returns the members that are not ready yet, and would have to check an unwitnessed merge.

    It returns none if our model already has such a merge, since they must check that anyway.
    """
    if any(r.chain and r.chain.head and not r.chain.head.witnesses for r in node.registers):
        return []
    own = node.keyring.invite_of(node.me)
    heard = node.membership.recent_heartbeats(node.now)
    others = (h for m, h in heard if h.has_learner and node.keyring.invite_of(m.peer) != own)
    return [h for h in others if not (h.ready or h.is_checking)]
