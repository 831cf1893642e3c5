"""The rules that say what a working node does, or what it waits for."""

import math

from p2pdiloco.protocol.names import name_list
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.rules.network import connection
from p2pdiloco_daemon.status.rules.wording import IF_OVER, ONLY_SERVES, as_sentence

_SCRIPT_HANGS = "If it hangs, restart it yourself: the node never ends a script."
_TRAIN_ALONE = "`p2pdiloco resume` lets it train on alone, but the others may discard that work."


def starting(facts: Facts) -> Finding | None:
    """Reports a node that has no core yet, with the stage of its start."""
    if facts.condition:
        return None
    return Finding.of(*(facts.stage or (Cause.STARTING, facts.starting)))


def going_back(facts: Facts) -> Finding | None:
    """Reports a node that has yet to get the state of the owner's rollback."""
    if facts.going_back_to is None:
        return None
    return Finding.of(
        Cause.GOING_BACK,
        f"Going back to version {facts.going_back_to}, as the owner has ordered.",
        "Nothing is merged here until that state has arrived, from the owner or another member.",
    )


def awaiting_start(facts: Facts) -> Finding | None:
    return Finding.of(Cause.AWAITING_START, facts.awaited) if facts.awaited else None


def awaiting_member(facts: Facts) -> Finding | None:
    """Reports the wait for an absent member, unless this node could not train anyway."""
    is_idle = facts.condition in (Condition.FETCHING, Condition.SETTLED)
    if not facts.why_waiting or is_idle or facts.is_learner_starting:
        return None
    return Finding.of(Cause.AWAITING_MEMBER, facts.why_waiting)


def member_absent(facts: Facts) -> Finding | None:
    if not facts.left_behind:
        return None
    return Finding.of(
        Cause.MEMBER_ABSENT,
        f"The run has continued without {facts.left_behind}.",
        "A model soon forgets the data of a member that does not train.",
    )


def without_training(facts: Facts) -> Finding | None:
    """Reports a node that is fetching the model, finishing, settling, or only following."""
    stopped = "Training has stopped, as asked; "
    if facts.is_settled:
        return Finding.of(Cause.SETTLED, f"{stopped}everything that was merged has arrived.")
    match facts.condition:
        case Condition.FETCHING:
            held = f"{facts.num_fragments_held} of {facts.num_fragments} parts are here"
            return Finding.of(Cause.FETCHING_MODEL, f"Fetching the model: {held}.")
        case Condition.FINISHING:
            detail = ONLY_SERVES if facts.only_serves else ""
            return Finding.of(Cause.FINISHING, f"The run is ending: {facts.ending}.", detail)
        case Condition.FOLLOWING:
            return Finding.of(Cause.FOLLOWING, facts.activity)
        case Condition.SETTLED:
            return Finding.of(Cause.SETTLING, f"{stopped}what was merged last is still on its way.")
        case _:
            return None


def cut_off(facts: Facts) -> Finding | None:
    """Reports a node that has paused its learner, because it has lost all other members."""
    if facts.condition is not Condition.ISOLATED or facts.stops_in_s != 0:
        return None
    why, remedy = ("", "") if connection(facts) else _why_out_of_reach(facts)
    headline = "Paused until a peer answers: this node has lost all others."
    headline += _may_be_over(facts)
    advice = f"{remedy} The node keeps looking, and resumes by itself. {_TRAIN_ALONE}"
    return Finding.of(Cause.CUT_OFF, headline, why, advice.lstrip())


def waiting_for_learner(facts: Facts) -> Finding | None:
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


def isolated(facts: Facts) -> Finding | None:
    """Reports a node that should reach others but cannot, unless another rule explains that."""
    if facts.condition is not Condition.ISOLATED or facts.num_unready or connection(facts):
        return None
    if cut_off(facts):
        return None
    waits = facts.awaited or facts.why_waiting or waiting_for_learner(facts)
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


def training(facts: Facts) -> Finding:
    """Reports a node that trains, with others or alone. It applies always, as the last resort."""
    if facts.condition is not Condition.ISOLATED:
        return Finding.of(Cause.TRAINING, facts.activity)
    locally = f"Training locally, {facts.activity_alone}."
    if connection(facts):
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
        return "The owner's machine has left.", f"Ask the owner when it will be back. {IF_OVER}"
    return (
        f"The peers through which it was connected do not answer. {as_sentence(reason)}",
        f"Ask the owner. {IF_OVER} If it is not, check this machine's internet connection.",
    )
