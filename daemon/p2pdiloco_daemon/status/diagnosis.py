"""Derives a node's state and its sentence from the facts that the node has observed.

Each rule returns a finding if it applies, and `RULES`, at the end, lists the rules in order of
precedence. The first finding is what the node says first about itself. The first finding that has a
state decides the node's state. The rules here say what a node does or waits for, and those in
`problems.py` what is wrong. docs/reference/status.md lists the findings.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from p2pdiloco.protocol.names import name_list
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status import problems
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.findings import Cause, Finding, NodeState, Remaining
from p2pdiloco_daemon.status.problems import as_sentence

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


_REMAINING = {
    Remaining.CHECK: ("Checking", "the work that a member did alone is being checked"),
    Remaining.EVALUATION: ("Evaluating", "the final model is being evaluated"),
    Remaining.RESUME: ("Waiting", "its evaluation waits for `p2pdiloco resume`"),
    Remaining.RESULTS: ("Evaluating", "members are evaluating the final model on their data"),
    Remaining.EXPORT: ("Exporting", "`train` is exporting the model"),
    Remaining.OWNERS_RESULT: ("Waiting", "the owner is evaluating the model"),
}
"""The label and the words for each kind of work that is left."""


_NEVER_SKIPPED = (Remaining.CHECK, Remaining.EXPORT)
"""The work that `finish --skip-evaluation` does not skip."""


_ONLY_SERVES = "This node no longer trains. It serves its model until the owner has the final one."
_IF_OVER = "If the run is over, this node gets the final model when the owner runs `train --stay`."

_SCRIPT_HANGS = "If it hangs, restart it yourself: the node never ends a script."
_TRAIN_ALONE = "`p2pdiloco resume` lets it train on alone, but the others may discard that work."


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
    stopped working shows only the problems that still matter. A problem takes the place of the bare
    finding that the node is starting.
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
        _with_remaining(each, facts) if each.cause is foremost.cause else each for each in shown
    ]
    return Diagnosis(foremost.cause.state, shown)


def _finished(facts: Facts) -> Finding | None:
    """Reports the end of the run. A node that cannot save its model has not finished yet."""
    if facts.condition is not Condition.FINISHED:
        return None
    if facts.is_model_unsaved:
        headline = "The run has ended, but this node has yet to save its model."
        advice = "Keep this node running until it can save. Until then, an export may be older."
        return replace(Finding.of(Cause.FINISHING, headline, advice=advice), tone="warn")
    detail = _ONLY_SERVES if facts.only_serves else ""
    finding = Finding.of(Cause.FINISHED, f"The run is finished; {facts.ending}.", detail)
    if facts.is_unconfirmed:
        who = "another member" if facts.is_bootstrap_peer else "the run's owner or another member"
        advice = (
            f"To get the final model, keep this node running until {who} is online, and export "
            "after that."
        )
        return replace(finding, label="Unconfirmed", tone="warn", advice=advice)
    return replace(finding, tone="warn") if facts.disk_error else finding


def _paused(facts: Facts) -> Finding | None:
    if facts.pause is None:
        return None
    if facts.is_unconfirmed:
        finding = Finding.of(
            Cause.PAUSED,
            facts.pause.sentence,
            "This node has finished, but no other machine has confirmed its model.",
            "To get the final model, let this node run while the run's owner or another member is "
            "online, and export after that. A paused node fetches nothing.",
        )
        return replace(finding, tone="warn")
    return Finding.of(
        Cause.PAUSED,
        facts.pause.sentence,
        advice="The others continue meanwhile. This node catches up when the pause ends.",
    )


def _leaving(facts: Facts) -> Finding | None:
    if not facts.is_stopping and facts.condition is not Condition.LEFT:
        return None
    return Finding.of(Cause.LEAVING, "Leaving: saving and saying goodbye.")


def _starting(facts: Facts) -> Finding | None:
    """Reports a node that has no core yet, with the stage of its start."""
    if facts.condition:
        return None
    cause, headline = facts.stage or (Cause.STARTING, facts.starting)
    return Finding.of(cause, headline)


def _going_back(facts: Facts) -> Finding | None:
    """Reports a node that has yet to get the state of the owner's rollback."""
    if facts.going_back_to is None:
        return None
    return Finding.of(
        Cause.GOING_BACK,
        f"Going back to version {facts.going_back_to}, as the owner has ordered.",
        "Nothing is merged here until that state has arrived, from the owner or another member.",
    )


def _awaiting_start(facts: Facts) -> Finding | None:
    return Finding.of(Cause.AWAITING_START, facts.awaited) if facts.awaited else None


def _awaiting_member(facts: Facts) -> Finding | None:
    """Reports the wait for an absent member, unless this node could not train anyway."""
    is_idle = facts.condition in (Condition.FETCHING, Condition.SETTLED)
    if not facts.why_waiting or is_idle or facts.is_learner_starting:
        return None
    return Finding.of(Cause.AWAITING_MEMBER, facts.why_waiting)


def _member_absent(facts: Facts) -> Finding | None:
    if not facts.left_behind:
        return None
    return Finding.of(
        Cause.MEMBER_ABSENT,
        f"The run has continued without {facts.left_behind}.",
        "A model soon forgets the data of a member that does not train.",
    )


def _without_training(facts: Facts) -> Finding | None:
    """Reports a node that is fetching the model, finishing, settling, or only following."""
    stopped = "Training has stopped, as asked; "
    if facts.is_settled:
        return Finding.of(Cause.SETTLED, f"{stopped}everything that was merged has arrived.")
    match facts.condition:
        case Condition.FETCHING:
            held = f"{facts.num_fragments_held} of {facts.num_fragments} parts are here"
            return Finding.of(Cause.FETCHING_MODEL, f"Fetching the model: {held}.")
        case Condition.FINISHING:
            detail = _ONLY_SERVES if facts.only_serves else ""
            return Finding.of(Cause.FINISHING, f"The run is ending: {facts.ending}.", detail)
        case Condition.FOLLOWING:
            return Finding.of(Cause.FOLLOWING, facts.activity)
        case Condition.SETTLED:
            return Finding.of(Cause.SETTLING, f"{stopped}what was merged last is still on its way.")
        case _:
            return None


def _cut_off(facts: Facts) -> Finding | None:
    """Reports a node that has paused its learner, because it has lost all other members."""
    has_stopped_training = facts.stops_in_s == 0
    if facts.condition is not Condition.ISOLATED or not has_stopped_training:
        return None
    why, remedy = ("", "") if problems.connection_fails(facts) else _why_out_of_reach(facts)
    headline = "Paused until a peer answers: this node has lost all others."
    headline += _may_be_over(facts)
    advice = f"{remedy} The node keeps looking, and resumes by itself. {_TRAIN_ALONE}"
    return Finding.of(Cause.CUT_OFF, headline, why, advice.lstrip())


def _waiting_for_learner(facts: Facts) -> Finding | None:
    """Reports a learner that is starting, or a script that is missing or takes no steps."""
    verb = "continues" if facts.num_ready == 1 else "continue"
    meanwhile = f"{plural(facts.num_ready, 'other node')} {verb} meanwhile."
    others = meanwhile if facts.num_ready and not (facts.awaited or facts.why_waiting) else ""
    if facts.why_detached is not None:
        return Finding.of(
            Cause.NO_SCRIPT,
            "Waiting for a script: call p2pdiloco.attach in it.",
            f"{as_sentence(facts.why_detached)} {others}".strip(),
            "This node keeps up with the run, so that a script starts from the newest model.",
        )
    if facts.has_learner_loaded and not facts.is_script:
        doing = "evaluates it before" if facts.is_evaluating else "has yet to finish"
        headline = f"The learner has loaded the model, and {doing} its first step."
        return Finding.of(Cause.LEARNER_STARTING, headline, others)
    if facts.is_learner_starting:
        return Finding.of(
            Cause.LEARNER_STARTING,
            f"Waiting for the {'script' if facts.is_script else 'learner'} to start.",
            others,
            _SCRIPT_HANGS if facts.is_script else "A large model takes minutes to load.",
        )
    if facts.learner_still_s is not None and facts.is_script:
        still = f"The script has taken no step for more than {facts.learner_still_s:.0f} s"
        headline = f"{still}, as when it evaluates or sleeps."
        return Finding.of(Cause.SCRIPT_RESTS, headline, others, _SCRIPT_HANGS)
    return None


def _isolated(facts: Facts) -> Finding | None:
    """Reports a node that should reach others but cannot, unless another rule explains that."""
    if (
        facts.condition is not Condition.ISOLATED
        or facts.num_unready
        or problems.connection_fails(facts)
    ):
        return None
    if _cut_off(facts):
        return None
    waits = facts.awaited or facts.why_waiting or _waiting_for_learner(facts)
    trains = not (facts.learner_death or facts.learner_still_s or waits)
    if not (facts.isolation_reason or (facts.num_silent and trains)):
        return None
    locally = f": training locally, {facts.activity_alone}, and looking for the others"
    why, remedy = _why_out_of_reach(facts)
    outlook = "The node merges with the others again as soon as one of them answers."
    if facts.stops_in_s:
        minutes = plural(math.ceil(facts.stops_in_s / 60), "minute")
        outlook = f"Unless a peer answers, training stops in {minutes}. {_TRAIN_ALONE}"
    headline = f"No other node can be reached{locally if trains else ''}.{_may_be_over(facts)}"
    return Finding.of(Cause.ISOLATED, headline, why, f"{remedy} {outlook}")


def _training(facts: Facts) -> Finding:
    """Reports a node that trains, with others or alone. It applies always, as the last resort."""
    if facts.condition is not Condition.ISOLATED:
        return Finding.of(Cause.TRAINING, facts.activity)
    locally = f"Training locally, {facts.activity_alone}."
    if problems.connection_fails(facts):
        return Finding.of(Cause.ALONE, locally)
    why = "No other node trains in this run just now."
    if facts.num_loading:
        are = "is" if facts.num_loading == 1 else "are"
        why = f"{plural(facts.num_loading, 'other node')} {are} loading the model."
    elif facts.num_unready:
        are = "is" if facts.num_unready == 1 else "are"
        why = f"{plural(facts.num_unready, 'other node')} {are} here, but not ready to merge."
    if facts.is_bootstrap_peer:  # A run begins with its owner alone.
        return Finding.of(Cause.TRAINING, "Training on this machine, alone.", why)
    advice = "Nothing is wrong with this machine's connection." if facts.hears_anybody else ""
    return Finding.of(Cause.ALONE, locally, why, advice)


def _advice_on_dependents(facts: Facts) -> str:
    depend = "depends" if facts.num_dependents == 1 else "depend"
    return (
        f"{plural(facts.num_dependents, 'member')} {depend} on this peer to reach the others. "
        "Before you stop it, run `p2pdiloco relay INVITE` on a machine that can be dialed."
    )


def _with_remaining(finding: Finding, facts: Facts) -> Finding:
    """Rewords the finding that decides the state, if work is left after the training.

    The cause stays, because programs take it for the state of the run.
    """
    if facts.remaining is None or finding.cause in (Cause.PAUSED, Cause.LEAVING):
        return finding
    label, words = _REMAINING[facts.remaining]
    can_skip = facts.is_bootstrap_peer and facts.remaining not in _NEVER_SKIPPED
    return replace(
        finding,
        label=label,
        tone="warn" if finding.tone == "warn" else "busy",
        headline=f"The training is over; {words}.",
        detail="To skip that: `p2pdiloco finish --skip-evaluation`." if can_skip else "",
    )


def _may_be_over(facts: Facts) -> str:
    """Returns a hint for a member without its owner, since it may have missed the run's end."""
    lacks_owner = facts.isolation_reason and facts.has_network and not facts.is_bootstrap_peer
    return " The run may be over." if lacks_owner else ""


def _why_out_of_reach(facts: Facts) -> tuple[str, str]:
    """Returns why no other node can be reached, as far as this node knows, and what to do."""
    reason = facts.isolation_reason
    if reason is None:
        names = facts.silent_names
        silence = f"Nothing arrives from {name_list(names)}." if names else ""
        if facts.hears_bootstrap_peer:
            return silence, "The owner's machine answers, so ask whether the others are online."
        return silence, "The others may be offline, or this machine's network may have failed."
    if not facts.has_network:
        return "This machine has no network.", "Check its cable, Wi-Fi or VPN."
    if facts.has_bootstrap_peer_left and not facts.num_silent:
        return "The owner's machine has left.", f"Ask the owner when it will be back. {_IF_OVER}"
    return (
        f"The peers through which it was connected do not answer. {as_sentence(reason)}",
        f"Ask the owner. {_IF_OVER} If it is not, check this machine's internet connection.",
    )


RULES: tuple[Callable[[Facts], Finding | None], ...] = (
    _finished,
    _paused,
    _leaving,
    problems.disk_fails,
    problems.learner_dead,
    problems.learner_stuck,
    problems.rollouts_dead,
    problems.reward_fails,
    problems.key_in_use,
    problems.connection_fails,
    problems.unavailable,
    problems.faulty,
    problems.loss_jumped,
    problems.work_refused,
    _starting,
    _going_back,
    _awaiting_start,
    _awaiting_member,
    _without_training,
    _cut_off,
    problems.slow_uplink,
    _waiting_for_learner,
    _isolated,
    _training,
    _member_absent,
    problems.gpu_unused,
    problems.relayed,
    problems.step_overdue,
    problems.not_learning,
    problems.little_gain,
)
