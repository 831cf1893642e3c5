"""Decides when a fragment's round is due.

Usually that is when the median learner has taken a period's steps. A busy machine may *ask for
time*, which puts the round off for a limited number of steps; see `pacing/schedule.py`. Rounds near
the end of the run open early.

In RL, each learner trains on its *share* of a step's rollouts, and the round waits for all shares
for a limited time. No other kind of round waits for stragglers before it opens.

Throughout, `others` has the other nodes that can contribute, each with its last heartbeat.
"""

from collections.abc import Sequence
from typing import NamedTuple

from p2pdiloco.pacing import schedule
from p2pdiloco.planning.adaptive import RoundPlan
from p2pdiloco.protocol.learning import pace
from p2pdiloco.protocol.learning.speed import is_behind, learning_speed
from p2pdiloco.protocol.membership import Heard
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state_fetcher import may_ask
from p2pdiloco.strategies.quorum import last_merge
from p2pdiloco.strategies.quorum.state import QuorumRegister, QuorumState
from p2pdiloco.strategies.quorum.timing import gather_timeout_s

DRAIN_GATHERINGS = 10
"""At the end of the run, steps that no round has merged in this many timeouts are given up."""
REST_MAX_S = 300.0
"""The longest that an RL step waits for stragglers."""
SLOWNESS_MAX = 16.0
"""No RL step waits for a learner that is more than this many times as slow as the fastest."""


class LearnerProgress(NamedTuple):
    """How far a learner is in a fragment's period."""

    steps: int
    asks_for_time: bool
    step_s: float


class ShareProgress(NamedTuple):
    """How far a learner is with its share of the step."""

    is_done: bool
    has_tokens: bool
    """Whether its last inner step had any."""
    share_s: float
    """The time that its recent shares have taken."""
    speed: float
    """Its `learning_speed`, or 0 if that is unknown."""
    is_own: bool = False


def is_round_due(node: QuorumState, register: QuorumRegister, others: Heard) -> bool:
    """Returns whether the fragment's period is over, and nothing puts its round off."""
    if node.is_ending:
        return has_last_work(node, register, others) and _have_all_stopped(node, register, others)
    deferral = node.deferrals.get(register.index)
    if deferral:
        return deferral.is_due and deferral.parent == node.heads[register.index].digest
    capped = node.with_capped_speeds(others)
    if _is_due_early(node, register, capped):
        return True
    if node.config.rolls_out:
        # Every node has a share of its own, whereas `capped` may have just one of each invite.
        return _is_rl_step_due(register, _share_progress(node, register, others), node.now)
    learners = learners_progress(node, register, capped)
    if node.plan and not node.config.makes_up_delays:
        return _is_due_by_plan(node.plan, register, learners)
    return _is_due_by_spec(node, register, learners)


def learners_progress(
    node: QuorumState, register: QuorumRegister, others: Heard
) -> list[LearnerProgress]:
    """Returns the progress on our version of each learner that is stepping, including ours."""
    own = LearnerProgress(register.local_steps, register.asks_for_time, node.step_s)
    theirs = _others_progress(node, register, others)
    return [own, *theirs] if node.step_s > 0 else theirs


def _others_progress(
    node: QuorumState, register: QuorumRegister, others: Heard
) -> list[LearnerProgress]:
    """Returns the progress on our version of those other learners that are stepping.

    A member on another version counts with 0 steps, unless we are backing off from it. That way, a
    peer that announces versions and never serves them cannot block merges.
    """
    p = register.index
    version = register.version
    learners = []
    for member, beat in others:
        if beat.step_s <= 0:
            continue
        if beat.heads[p].version == version:
            asks_for_time = p in beat.asks_for_time
            learners.append(LearnerProgress(beat.local_steps[p], asks_for_time, beat.step_s))
        elif may_ask(node, member.peer):
            learners.append(LearnerProgress(0, False, beat.step_s))
    return learners


def _is_due_by_plan(
    plan: RoundPlan, register: QuorumRegister, learners: Sequence[LearnerProgress]
) -> bool:
    """Returns whether the round is due by the plan.

    If enough learners ask for time, each must first take the plan's slack in further steps.
    """
    num_asking = sum(each.asks_for_time for each in learners)
    is_put_off = num_asking > schedule.DEFERRING_SHARE * len(learners)
    slack = plan.times.slack_steps if is_put_off else 0
    paces = [(each.steps - slack, each.step_s) for each in learners]
    return plan.is_due(register.index, register.version, paces)


def _is_due_by_spec(
    node: QuorumState, register: QuorumRegister, learners: Sequence[LearnerProgress]
) -> bool:
    """Returns whether the round is due by the H of the spec, and is not put off."""
    times = node.config.times
    steps = [each.steps for each in learners]
    offset = pace.offset(node, register)
    if not schedule.is_due(times, register.index, register.version, steps, offset):
        return False
    asking = [each.asks_for_time for each in learners]
    return not schedule.is_put_off(pace.window(node, register), steps, asking)


# -------------------------------------------------------------------- the end of the run


def _is_due_early(node: QuorumState, register: QuorumRegister, others: Heard) -> bool:
    """Returns whether the round is due early, because the run is almost at its end.

    That is so if the rest of the period would be trained at a rate of zero, or not at all, because
    learners have trained their share of the run and rest.
    """
    if node.end_tokens and last_merge.has_reached_end(node, register):
        return False
    is_all_trained = last_merge.are_all_tokens_trained(node)
    resting_speeds = [h.tokens_per_s for _, h in others if h.is_resting]
    if node.learner.is_resting:
        resting_speeds.append(node.tokens_per_s)
    if not (is_all_trained or resting_speeds):
        return False
    steps = [each.steps for each in learners_progress(node, register, others)]
    if is_all_trained and schedule.has_median_done(steps, 1):
        return True
    speeds = [node.tokens_per_s, *(h.tokens_per_s for _, h in others)]
    is_half_resting = 2 * sum(resting_speeds) >= sum(speeds)
    not_resting = [(m, h) for m, h in others if not h.is_resting]
    if node.learner.is_resting:
        working = _others_progress(node, register, not_resting)
    else:
        working = learners_progress(node, register, not_resting)
    opens = pace.window(node, register).opens
    # The round opens once half of the throughput rests, or all who still work have done a period.
    return any(steps) and (is_half_resting or all(each.steps >= opens for each in working))


def has_last_work(node: QuorumState, register: QuorumRegister, others: Heard) -> bool:
    """Returns whether, at the end of the run, some learner still has work to be merged."""
    if node.end.since is None or node.change or last_merge.is_made(node, register):
        return False
    drain_s = DRAIN_GATHERINGS * gather_timeout_s(node) + 2 * last_merge.extra_time_s(node)
    is_late = node.now > node.end.since + drain_s
    # A dense merge also collects what earlier sparse merges have left in the error buffers.
    has_unsent = node.learner_alive and register.version > 0 and last_merge.is_dense(node, register)
    learners = learners_progress(node, register, others)
    return not is_late and any(each.steps or has_unsent for each in learners)


def _have_all_stopped(node: QuorumState, register: QuorumRegister, others: Heard) -> bool:
    """Returns whether every member could answer a last round, or has had time to stop."""
    assert node.end.since is not None
    p = register.index
    version = register.version
    stopped = all(h.is_ending and h.heads[p].version == version for _, h in others)
    return stopped or node.now > node.end.since + gather_timeout_s(node)


# -------------------------------------------------------------------- the steps of an RL run


def _is_rl_step_due(
    register: FragmentProgress, learners: Sequence[ShareProgress], now: float
) -> bool:
    """Returns whether the round of an RL step opens. A wait's start is kept in `shares_done`.

    Shares follow the learners' speeds, so all should finish together, and the round opens when they
    have. Learners with an empty share do not count, nor do those that are busy with an earlier
    step.

    Once the median learner or our own is done, the others get a limited time. It ends at the latest
    when their shares were due (`shares_late`). A learner that is over `SLOWNESS_MAX` times slower
    than the fastest is not awaited. A straggler's work goes into the next merge.
    """
    working = [each for each in learners if each.has_tokens or not each.is_done]
    if not working:
        return bool(learners)
    done = [each for each in working if each.is_done]
    if 2 * len(done) <= len(working) and not any(each.is_own for each in done):
        return False
    speed_min = max(each.speed for each in working) / SLOWNESS_MAX
    awaited = [each for each in working if not each.is_done and each.speed >= speed_min]
    dealt_version, late_at = register.shares_late
    are_late = dealt_version == register.version and now >= late_at
    if not awaited or are_late or register.installed != register.version:
        return True
    if register.shares_done[0] != register.version:
        register.shares_done = (register.version, now)
    done_at = register.shares_done[1]
    # They get as long again as the step has taken, or twice their usual time if that is more.
    wait_s = max(done_at - register.installed_at, *(2 * each.share_s for each in awaited))
    return now >= done_at + min(wait_s, REST_MAX_S)


def _share_progress(
    node: QuorumState, register: QuorumRegister, others: Heard
) -> list[ShareProgress]:
    """Returns how far each active RL learner is, leaving out those that are behind."""
    due = pace.window(node, register).opens
    learners = []
    if node.step_s > 0 and not is_behind(node):
        is_done = register.local_steps >= due
        speed = learning_speed(node)
        learners.append(
            ShareProgress(is_done, node.tokens_per_s > 0, due * node.step_s, speed, is_own=True)
        )
    for member, beat in others:
        is_here = beat.heads[register.index].version == register.version
        if beat.step_s > 0 and not beat.is_behind and (is_here or may_ask(node, member.peer)):
            is_done = is_here and beat.local_steps[register.index] >= due
            learners.append(
                ShareProgress(
                    is_done, beat.tokens_per_s > 0, due * beat.step_s, beat.learning_speed
                )
            )
    return learners
