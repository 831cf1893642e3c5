"""Tracks what the learner holds and has trained, hands it new versions, and notices if it stalls.

The learner is the process that takes the inner steps. These functions serve every strategy.

A stalled learner, such as an idle notebook or a hung process, reports a speed of zero until its
next step, like a learner that is not running. Every strategy leaves such learners out when it plans
rounds and decides which are due.
"""

from copy import deepcopy
from math import inf, isfinite

from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import (
    AmendLearner,
    InstallFragment,
    PauseLearner,
    SkipInstall,
    SteerLearner,
)
from p2pdiloco.protocol.ledger import AFTER_END, Totals
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.orders import Amendment, amendment_of
from p2pdiloco.protocol.state import CoreState

LEARNER_DIED = "the learner died before they were merged"
NO_LONGER_TRAINS = "this node no longer trains"
STEP_SMOOTHING = 0.25
"""The weight of a new step time in its average, so that one long batch does not change the plan."""
LOSS_SMOOTHING = 0.1
"""The weight of a new loss in the average that pacing uses. Single batches are too noisy."""

STILL_STEPS = 10
STILL_MIN_S = 5.0
"""A learner is stalled once it has taken no step for this long, and for `STILL_STEPS` updates."""
STILL_MIN_FIXED_S = 20.0
"""Replaces `STILL_MIN_S` with fixed rounds, so that an evaluation does not count as a stall.

In such runs, a learner that misses a round loses the work of its whole period.
"""
PATIENCE_S = 60.0
"""The extra time for a learner's first step, and for its last answer at the end of the run."""


def is_loading(node: CoreState) -> bool:
    """Returns whether this node is to train, but still fetches the model or starts its learner."""
    is_to_train = node.has_learner and not node.is_ending
    return is_to_train and not (node.learner_alive and all(r.chain for r in node.registers))


def is_loaded(node: CoreState) -> bool:
    """Returns whether the node is ready, and its learner has also received every fragment.

    That comes a moment after `is_loading` has ended. The start of a run waits for it.
    """
    return node.is_ready and all(r.installed is not None for r in node.registers)


def is_training(node: CoreState) -> bool:
    """Returns whether people see this node as training, as `Member.is_training` does for others."""
    return node.is_ready and not (is_loading(node) or node.pauses_learner)


def steps_done(node: CoreState, event: events.StepsDone) -> None:
    """Counts the new steps and tokens for every fragment that the learner holds."""
    for register in node.registers:
        if register.installed is not None:
            register.steps += event.steps
            node.ledger.step(register.index, event.tokens)


def learner_started(node: CoreState) -> None:
    """Gives a new learner its settings, and every fragment that is ready."""
    node.learner_alive = True
    node.learner.steering = SteerLearner(1.0, node.config.batch_steps)
    if node.pauses_learner:
        node.do(PauseLearner(True))
    if node.learner.amendment != Amendment():
        node.do(AmendLearner(node.learner.amendment))
    for register in node.registers:
        if register.chain and not register.catch_up:
            hand_over(node, register)


def hand_over(node: CoreState, register: FragmentProgress) -> None:
    """Gives the learner our newest state of the fragment, unless it was given that already.

    Installing the same state twice would discard the steps that the learner has taken since.
    """
    assert register.chain
    if register.is_corrupt or node.rolling_back:
        return
    if not node.learner_alive or register.handed_digest == register.chain.digest:
        return
    keep = node.share_to_keep(register)
    register.has_skipped_install = keep > 0 and node.should_skip_install(register)
    register.handed_digest = register.chain.digest
    register.handed_at = node.now
    register.offered_for = 0
    if register.has_skipped_install:
        register.installed = register.version
        node.do(SkipInstall(register.index))
    else:
        node.do(InstallFragment(register.index, register.version, keep, _progress(node, register)))


def follow_amendments(node: CoreState) -> None:
    """Changes the inner rates once the first fragment reaches an amendment's version."""
    if node.orders.orders:
        version = max(register.version for register in node.registers)
        amendment = amendment_of(node.orders.amendment_for(version))
        if amendment != node.learner.amendment:
            node.learner.amendment = amendment
            node.do(AmendLearner(amendment))


def update_speed_and_loss(node: CoreState, event: events.StepsDone) -> None:
    """Updates the learner's step time, speed and smoothed loss from its latest steps."""
    if (node.config.adaptive or node.plan) and node.step_s:
        node.step_s += STEP_SMOOTHING * (event.step_s - node.step_s)
    else:
        node.step_s = event.step_s
    learner = node.learner
    learner.stepped_at = node.now
    overhead_s = learner.overhead_s / learner.steering.batch_factor
    learner.net_step_s.add(max(0.0, event.step_s - overhead_s))
    node.tokens_per_s = event.tokens / (event.steps * event.step_s) if event.step_s else 0.0
    if event.tokens_per_s is not None:
        node.tokens_per_s = event.tokens_per_s
    if event.loss is not None and isfinite(event.loss):
        before = event.loss if node.loss is None else node.loss
        node.loss = before + LOSS_SMOOTHING * (event.loss - before)


def evaluating_changed(node: CoreState, is_evaluating: bool) -> None:
    """Tracks the learner's evaluations, during which our heartbeats ask the others to wait.

    If the others merged without us, that merge would be unwitnessed and cause even more
    evaluations. After an evaluation they wait for as long again, so that the learner can join the
    overdue rounds.
    """
    learner = node.learner
    if not node.config.is_robust:
        return
    if is_evaluating and learner.evaluating_since is None:
        learner.evaluating_since = node.now
        learner.excused_until = inf
    elif not is_evaluating and learner.evaluating_since is not None:
        learner.excused_until = node.now + (node.now - learner.evaluating_since)
        learner.evaluating_since = None
        node.stall.active_at = node.now


def mark_stopped(node: CoreState, reason: str) -> None:
    """Resets what the node knows about its learner, after that process has ended."""
    node.learner_alive = False
    node.step_s = 0.0
    node.tokens_per_s = 0.0
    node.learner.batches_tag = 0
    node.learner.at_loop_end = None
    node.learner.evaluating_since = None
    node.learner.excused_until = -inf
    node.note(f"the learner stopped: {reason}")


def final_totals(node: CoreState) -> Totals:
    """Returns the ledger's totals for a finished run.

    They include merges that the learner has not received yet, because it is in a long step. Those
    are booked in a copy of the ledger, since an amendment may resume the run.
    """
    ledger = node.ledger
    for register in node.registers:
        chain = register.chain
        installed = register.installed
        record = chain.record(installed + 1) if chain and installed is not None else None
        if not record or node.config.gossip:
            continue
        merged = record.counted_tokens_of(node.me)
        if merged:
            if ledger is node.ledger:
                ledger = deepcopy(ledger)
            p = register.index
            # All pending tokens are booked as lost, and the merged ones are then credited.
            ledger.settle(p, record.version, merged=0, offered=0, kind="lost", reason=AFTER_END)
            ledger.revise(p, record.version, merged)
    return ledger.totals([r.index for r in node.registers if r.installed == r.version])


def lose_pending(node: CoreState, fragment: int, installed: int | None, reason: str) -> None:
    """Counts the tokens that were trained on version `installed` as lost."""
    if installed is not None:
        node.ledger.settle(fragment, installed + 1, merged=0, offered=0, kind="lost", reason=reason)


def watch_for_stall(node: CoreState, event: events.Event, is_held: bool) -> None:
    """Updates whether the learner is stalled. Call it after each event.

    `is_held` means that the learner is being made to wait, which is not a stall. Neither is
    resting, as long as the learner still takes in the merges. An evaluation never counts as a stall
    either, because the daemon ends a learner that hangs in one.
    """
    rests = node.learner.is_resting and all(r.installed == r.version for r in node.registers)
    is_evaluating = node.learner.evaluating_since is not None
    if is_held or rests or is_evaluating or _shows_life(node, event):
        node.stall.active_at = node.now
    was_stalled = node.stall.is_stalled
    node.stall.is_stalled = _stands_still(node)
    if node.stall.is_stalled and not was_stalled:
        node.stall.step_s_before = node.step_s
        node.step_s = 0.0
        node.tokens_per_s = 0.0
    elif was_stalled and not node.stall.is_stalled and node.learner_alive:
        node.step_s = node.step_s or node.stall.step_s_before


def _progress(node: CoreState, register: FragmentProgress) -> int | None:
    """Returns the run's step count as of the fragment's head, if the rates follow that count."""
    if not node.config.follows_progress:
        return None
    head = register.chain.head if register.chain else None
    return head.progress if head else register.version * node.config.times.inner_steps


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
    step_s = node.stall.step_s_before if node.stall.is_stalled else node.step_s
    least_s = STILL_MIN_S if node.plan else STILL_MIN_FIXED_S
    limit_s = max(least_s, STILL_STEPS * node.learner.steering.batch_factor * step_s)
    still_at = node.stall.active_at + limit_s + (0.0 if step_s else PATIENCE_S)
    if node.end.since is None:
        return node.now > still_at
    # The end of the run pauses the learner, so it must have stalled before that.
    return node.end.since > still_at and node.now > still_at + PATIENCE_S
