"""Derives a node's state and its sentence from the facts that the node has observed.

Each rule returns a finding if it applies, and `RULES` lists the rules in order of precedence. The
first finding is what the node says first about itself. The first finding that has a state decides
the node's state. docs/reference/status.md lists the findings.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.rules import activity, machine, network, run, stopped
from p2pdiloco_daemon.status.states import NodeState

RULES: tuple[Callable[[Facts], Finding | None], ...] = (
    stopped.finished,
    stopped.paused,
    stopped.leaving,
    machine.disk,
    machine.learner_dead,
    machine.learner_stuck,
    machine.rollouts_dead,
    run.reward_fails,
    network.key_in_use,
    network.connection,
    network.unavailable,
    run.faulty,
    run.loss_jumped,
    run.work_refused,
    activity.starting,
    activity.going_back,
    activity.awaiting_start,
    activity.awaiting_member,
    activity.without_training,
    activity.cut_off,
    network.slow_uplink,
    activity.waiting_for_learner,
    activity.isolated,
    activity.training,
    activity.member_absent,
    machine.gpu_unused,
    network.relayed,
    run.step_overdue,
    run.not_learning,
    run.little_gain,
)


@dataclass(frozen=True, slots=True)
class Diagnosis:
    state: NodeState
    findings: Sequence[Finding]
    """The findings to show, in the order of `RULES`."""

    @property
    def sentence(self) -> str:
        """The headlines and details of all findings, joined into one text."""
        words = (text for each in self.findings for text in (each.headline, each.detail))
        return " ".join(filter(None, words))


def diagnose(facts: Facts) -> Diagnosis:
    """Applies all rules, and chooses which of their findings are shown.

    A working node shows the finding that decides its state, and all problems. A node that has
    stopped working shows only the problems that still matter.
    """
    found = [finding for rule in RULES if (finding := rule(facts))]
    foremost = next(each for each in found if each.cause.state)
    assert foremost.cause.state
    if foremost.cause in (Cause.PAUSED, Cause.LEAVING, Cause.FINISHED):
        shown = [foremost, *(each for each in found if each.cause in _ALWAYS_SHOWN)]
    else:
        shown = [each for each in found if each is foremost or each.cause.is_problem]
    if foremost.cause is Cause.STARTING and len(shown) > 1:
        shown.remove(foremost)
    if facts.num_dependents and foremost.cause in _MAY_RELAY and foremost in shown:
        shown[shown.index(foremost)] = replace(foremost, advice=_advice_on_dependents(facts))
    shown = [
        stopped.with_remaining(each, facts) if each.cause is foremost.cause else each
        for each in shown
    ]
    return Diagnosis(foremost.cause.state, shown)


_ALWAYS_SHOWN = (
    Cause.DISK_FULL,
    Cause.DISK_ERROR,
    Cause.LOSS_JUMPED,
    Cause.WORK_REFUSED,
    Cause.MEMBER_ABSENT,
)
"""The problems that still matter to a node that has stopped working."""
_MAY_RELAY = (
    Cause.STARTING,
    Cause.AWAITING_START,
    Cause.AWAITING_MEMBER,
    Cause.FOLLOWING,
    Cause.TRAINING,
)
"""The causes under which a peer may be relaying for others, and which have no advice of their
own."""


def _advice_on_dependents(facts: Facts) -> str:
    depend = "depends" if facts.num_dependents == 1 else "depend"
    return (
        f"{plural(facts.num_dependents, 'member')} {depend} on this peer to reach the others. "
        "Before you stop it, run `p2pdiloco relay INVITE` on a machine that can be dialed."
    )
