"""Derives a node's state and sentence from facts, in order of precedence.

`RULES` is that order. Each rule answers with a finding if it applies. The first finding is what the
node says of itself, and the first that has a state gives the state. docs/reference/status.md lists
them.
"""

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from p2pdiloco.planning.gain import GainEstimate, remedies
from p2pdiloco.protocol.common_start import name_list
from p2pdiloco.protocol.state import Condition
from p2pdiloco_bootstrap.libp2p.reach import RELAYED_ADVICE
from p2pdiloco_bootstrap.membership.key_use import advice_on_twin
from p2pdiloco_daemon.status.control import Pause
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.states import NodeState
from p2pdiloco_daemon.status.whole_run import LossJump
from p2pdiloco_daemon.status.workers import Learning
from p2pdiloco_daemon.system.processes.death import Death

REASON_CHARACTERS_MAX = 400
"""Of a child's stderr tail; `last_error` in the status has all of them."""

UNLEARNT_STEPS = 5
"""After so many RL steps in a row without a gradient, the owner is told."""

_SCRIPT_HANGS = "If it hangs, restart it yourself: the node never ends a script."
_TRAIN_ALONE = "`p2pdiloco resume` lets it train on alone, but the others may discard that work."


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """A text that is None means that all is well in that respect."""

    directory: str = "this node's directory"
    pause: Pause | None = None
    is_stopping: bool = False

    condition: Condition | None = None
    """None until the node's core exists."""
    starting: str = "Starting."
    no_spec: str | None = None
    """Why no peer has given the run's spec."""
    stage: tuple[Cause, str] | None = None
    """The current stage of getting the files of the first step."""
    file_problem: str | None = None
    file_lacks_room: bool = False
    is_receiving: bool = False

    is_settled: bool = False
    awaited: str = ""
    """The core's sentence, while the node is ready and waits for the common start."""
    is_unconfirmed: bool = False
    """Whether the node has finished with a model that may not be the final one."""
    ending: str = ""
    num_fragments_held: int = 0
    num_fragments: int = 0
    activity: str = ""
    """The strategy's sentence for a node among others, or the bootstrap peer's."""
    activity_alone: str = ""
    trains_beside: bool = False
    """Whether this bootstrap peer's command has a node that is training."""
    is_faulty: bool = False
    why_work_is_refused: str = ""
    going_back_to: int | None = None
    """The version that the owner has ordered, until this node holds it."""
    jump: LossJump | None = None

    learner_death: Death | None = None
    """Why it died, until its successor works."""
    learner_still_s: float | None = None
    """It has taken no step for longer than this."""
    is_learner_starting: bool = False
    is_script: bool = False
    why_detached: str | None = None
    rollouts_death: Death | None = None
    disk_error: str | None = None
    is_disk_full: bool = False
    idle_gpus: Sequence[str] = ()
    """Why it trains on the CPU although a GPU is there."""

    network_problem: str | None = None
    has_twin: bool = False
    """Whether another machine has just signed with this node's key."""
    is_first_peer: bool = False
    refusal: str | None = None
    isolation_reason: str | None = None
    """Why no bootstrap peer is connected."""
    has_network: bool = True
    num_dependents: int = 0
    """The members that reach the others only through this peer."""
    why_stays_relayed: str | None = None
    """Why all of its tunnels lead through a free relay."""
    uplink: float = 0.0
    needed_uplink: float = 0.0
    """In bytes per second. The second is set while the first keeps this node out of the rounds."""
    stops_in_s: float | None = None
    """When a member that has lost all others stops training; 0 once it has."""
    hears_anybody: bool = False
    hears_first_peer: bool = False
    """These two go by heartbeats, because a connection outlasts the peer at its end."""
    has_first_peer_left: bool = False
    num_ready: int = 0
    num_unready: int = 0
    num_silent: int = 0
    """These three count the other nodes that train, and have not left."""
    silent_names: Sequence[str] = ()

    is_step_overdue: bool = False
    """Whether an RL step takes much longer than those before it."""
    learning: Learning | None = None
    """That of all members, which only the bootstrap peer has."""
    poor_gain: GainEstimate | None = None
    could_use_adapter: bool = False


@dataclass(frozen=True, slots=True)
class Diagnosis:
    state: NodeState
    findings: Sequence[Finding]
    """The foremost, then the other problems, then what continues in spite of them."""

    @property
    def sentence(self) -> str:
        words = (text for each in self.findings for text in (each.headline, each.detail))
        return " ".join(filter(None, words))


def diagnose(facts: Facts) -> Diagnosis:
    found = [finding for rule in RULES if (finding := rule(facts))]
    foremost = next(each for each in found if each.cause.state)
    assert foremost.cause.state
    if foremost.cause in (Cause.PAUSED, Cause.LEAVING, Cause.FINISHED):
        shown = [foremost, *(each for each in found if each.cause in _ALWAYS_SHOWN)]
    else:
        shown = [each for each in found if each is foremost or each.cause.is_problem]
    if foremost.cause is Cause.STARTING and len(shown) > 1:
        shown.remove(foremost)
    if facts.num_dependents and foremost.cause in _SERVING and foremost in shown:
        shown[shown.index(foremost)] = replace(foremost, advice=_on_dependents(facts))
    return Diagnosis(foremost.cause.state, shown)


_ALWAYS_SHOWN = (Cause.DISK_FULL, Cause.DISK_ERROR, Cause.LOSS_JUMPED, Cause.WORK_REFUSED)
"""The problems that still matter to a node that has stopped working."""
_SERVING = (Cause.STARTING, Cause.AWAITING_START, Cause.FOLLOWING, Cause.TRAINING)
"""The states, without advice of their own, in which a peer may be relaying."""


def _on_dependents(facts: Facts) -> str:
    depend = "depends" if facts.num_dependents == 1 else "depend"
    return (
        f"{plural(facts.num_dependents, 'member')} {depend} on this peer to reach the others. "
        "Before you stop it, run `p2pdiloco relay INVITE` on a machine that can be dialed."
    )


# ---------------------------------------------------------------- the node has stopped working


def _finished(facts: Facts) -> Finding | None:
    if facts.condition is not Condition.FINISHED:
        return None
    finding = Finding.of(Cause.FINISHED, f"The run is finished; {facts.ending}.")
    if facts.is_unconfirmed:
        advice = (
            "To get the final model, keep this node running until the run's owner or another "
            "member is online, and export after that."
        )
        return replace(finding, label="Unconfirmed", tone="warn", advice=advice)
    if facts.disk_error:
        advice = "Keep this node running until it can save. Until then, an export may be older."
        return replace(finding, tone="warn", advice=advice)
    return finding


def _paused(facts: Facts) -> Finding | None:
    if facts.pause is None:
        return None
    return Finding.of(
        Cause.PAUSED,
        facts.pause.sentence,
        advice="The others continue meanwhile. This node catches up when the pause ends.",
    )


def _leaving(facts: Facts) -> Finding | None:
    if not facts.is_stopping and facts.condition is not Condition.LEFT:
        return None
    return Finding.of(Cause.LEAVING, "Leaving: saving and saying goodbye.")


# ---------------------------------------------------------------- problems of this machine


def _gpu_unused(facts: Facts) -> Finding | None:
    if not facts.idle_gpus or facts.condition not in (Condition.TRAINING, Condition.ISOLATED):
        return None
    return Finding.of(
        Cause.GPU_UNUSED,
        "This node trains on the CPU, although the machine has a GPU.",
        _as_sentence("; ".join(facts.idle_gpus)),
        "Install a torch that fits the GPU and its driver (docs/how-to/install.md#which-torch), "
        "or join with `--device cpu` to leave it so.",
    )


def _disk(facts: Facts) -> Finding | None:
    meanwhile = "The node continues in memory, and" if facts.condition else "The node"
    if facts.is_disk_full or facts.file_lacks_room:
        error = facts.disk_error if facts.is_disk_full else facts.file_problem
        return Finding.of(
            Cause.DISK_FULL,
            "The disk is full.",
            _as_sentence(error or ""),
            f"Free some space on the disk of {facts.directory}. "
            f"{meanwhile} writes again by itself as soon as there is room.",
        )
    if facts.disk_error is None:
        return None
    return Finding.of(
        Cause.DISK_ERROR,
        "The checkpoint cannot be written.",
        _as_sentence(facts.disk_error),
        f"Check the disk of {facts.directory}. {meanwhile} keeps trying.",
    )


def _learner_dead(facts: Facts) -> Finding | None:
    if facts.learner_death is None or not _should_train(facts):
        return None
    return Finding.of(
        Cause.LEARNER_DEAD,
        "The learner process ended and is started again.",
        _error_summary(facts.learner_death),
        _advice_on_death(facts.learner_death),
    )


def _learner_stuck(facts: Facts) -> Finding | None:
    if facts.learner_still_s is None or facts.is_script or not _should_train(facts):
        return None
    return Finding.of(
        Cause.LEARNER_STUCK,
        f"The learner has taken no step for more than {facts.learner_still_s:.0f} s.",
        "Its process hangs, was stopped, or waits for the machine.",
        "The node restarts one that hangs. Check whether this machine is overloaded or swaps.",
    )


def _rollouts_dead(facts: Facts) -> Finding | None:
    if facts.rollouts_death is None:
        return None
    return Finding.of(
        Cause.ROLLOUTS_DEAD,
        "The rollout worker ended and is started again.",
        _error_summary(facts.rollouts_death),
        _advice_on_death(facts.rollouts_death),
    )


# ---------------------------------------------------------------- problems with the others


def _connection(facts: Facts) -> Finding | None:
    if facts.network_problem:
        return Finding.of(
            Cause.NETWORK_DOWN,
            "This node's network process is down.",
            f"{facts.network_problem.rstrip('.')}.",
            "If this keeps happening, see what stops or ends p2pd on this machine.",
        )
    if facts.hears_anybody or facts.is_receiving or not facts.refusal:
        return None
    return Finding.of(
        Cause.REFUSED,
        "The run's members refuse this node.",
        f"Member {facts.refusal}.",
        "The connection works. Check this machine's clock, or ask the owner for a new invite.",
    )


def _key_in_use(facts: Facts) -> Finding | None:
    if not facts.has_twin:
        return None
    return Finding.of(
        Cause.KEY_IN_USE,
        "Another machine has used this node's key in the last minutes.",
        "That happens when a node's directory is copied.",
        advice_on_twin(is_member=not facts.is_first_peer),
    )


def _relayed(facts: Facts) -> Finding | None:
    if facts.why_stays_relayed is None:
        return None
    return Finding.of(
        Cause.RELAYED,
        "This node's traffic to other homes passes a free relay, which is slow.",
        _as_sentence(facts.why_stays_relayed),
        RELAYED_ADVICE,
    )


def _unavailable(facts: Facts) -> Finding | None:
    """Reports an unavailable spec or file, unless a refusal or a full disk explains it."""
    if _connection(facts):
        return None
    come_in = "Ask the owner to start the run's bootstrap peer, or join --via another member."
    if facts.no_spec:
        detail = _as_sentence(facts.isolation_reason or facts.no_spec)
        return Finding.of(Cause.RUN_NOT_FOUND, "Looking for the run.", detail, come_in)
    if facts.file_problem and not facts.file_lacks_room:
        return Finding.of(Cause.FILE_UNAVAILABLE, "Waiting for a file.", facts.file_problem)
    is_cut_off = not (facts.hears_anybody or facts.is_receiving)
    if facts.condition is Condition.FETCHING and is_cut_off and facts.isolation_reason:
        headline = "Nobody who has the model can be reached."
        return Finding.of(Cause.NO_DONOR, headline, _as_sentence(facts.isolation_reason), come_in)
    return None


def _faulty(facts: Facts) -> Finding | None:
    if not facts.is_faulty:
        return None
    return Finding.of(Cause.FAULTY, "The other members leave this node's work out.")


def _loss_jumped(facts: Facts) -> Finding | None:
    if (jump := facts.jump) is None:
        return None
    now = "is no longer finite" if jump.loss is None else f"has jumped to {jump.loss:.3f}"
    return Finding.of(
        Cause.LOSS_JUMPED,
        f"The held-out loss {now}.",
        f"It was {jump.kept_loss:.3f} at version {jump.kept_version}, which this peer has kept.",
        "`p2pdiloco rollback --best` takes every member back there. "
        "`p2pdiloco amend` lowers the learning rates, and `p2pdiloco revoke` removes a member.",
    )


def _work_refused(facts: Facts) -> Finding | None:
    if not facts.why_work_is_refused:
        return None
    return Finding.of(
        Cause.WORK_REFUSED,
        "This node rejected updates that one member trained alone.",
        _as_sentence(facts.why_work_is_refused),
        "It keeps the model from before. That member may have overfitted, or be faulty. "
        "To have its model all the same, run `p2pdiloco export` on its machine.",
    )


# ---------------------------------------------------------------- what the node is doing


def _starting(facts: Facts) -> Finding | None:
    if facts.condition:
        return None
    return Finding.of(*(facts.stage or (Cause.STARTING, facts.starting)))


def _going_back(facts: Facts) -> Finding | None:
    if facts.going_back_to is None:
        return None
    return Finding.of(
        Cause.GOING_BACK,
        f"Going back to version {facts.going_back_to}, as the owner has ordered.",
        "Nothing is merged here until that state has arrived, from the bootstrap peer or a member.",
    )


def _awaiting_start(facts: Facts) -> Finding | None:
    return Finding.of(Cause.AWAITING_START, facts.awaited) if facts.awaited else None


def _without_training(facts: Facts) -> Finding | None:
    stopped = "Training has stopped, as asked; "
    if facts.is_settled:
        return Finding.of(Cause.SETTLED, f"{stopped}everything that was merged has arrived.")
    match facts.condition:
        case Condition.FETCHING:
            held = f"{facts.num_fragments_held} of {facts.num_fragments} fragments are here"
            return Finding.of(Cause.FETCHING_MODEL, f"Fetching the model: {held}.")
        case Condition.FINISHING:
            return Finding.of(Cause.FINISHING, f"The run is ending: {facts.ending}.")
        case Condition.FOLLOWING:
            shown = Cause.TRAINING if facts.trains_beside else Cause.FOLLOWING
            return replace(Finding.of(Cause.FOLLOWING, facts.activity), label=shown.label)
        case Condition.SETTLED:
            return Finding.of(Cause.SETTLING, f"{stopped}what was merged last is still on its way.")
        case _:
            return None


def _cut_off(facts: Facts) -> Finding | None:
    if facts.condition is not Condition.ISOLATED or facts.stops_in_s != 0:
        return None
    why, remedy = ("", "") if _connection(facts) else _why_out_of_reach(facts)
    headline = "Paused until a peer answers: this node has lost all others."
    advice = f"{remedy} The node keeps looking, and resumes by itself. {_TRAIN_ALONE}"
    return Finding.of(Cause.CUT_OFF, headline, why, advice.lstrip())


def _slow_uplink(facts: Facts) -> Finding | None:
    if not facts.needed_uplink:
        return None
    return Finding.of(
        Cause.SLOW_UPLINK,
        "This node only follows the run, because its uploads would slow the others down.",
        f"It can send {8e-6 * facts.uplink:.3g} Mbit/s, and would need "
        f"{8e-6 * facts.needed_uplink:.3g} Mbit/s. It still receives the model.",
        "Stop other uploads, use a faster connection, or raise the upload limit if you have set "
        "one with `p2pdiloco limit`. The node then takes part again by itself.",
    )


def _waiting_for_learner(facts: Facts) -> Finding | None:
    verb = "continues" if facts.num_ready == 1 else "continue"
    meanwhile = f"{plural(facts.num_ready, 'other node')} {verb} meanwhile."
    others = meanwhile if facts.num_ready and not facts.awaited else ""
    if facts.why_detached is not None:
        return Finding.of(
            Cause.NO_SCRIPT,
            "Waiting for a script: call p2pdiloco.attach in it.",
            f"{_as_sentence(facts.why_detached)} {others}".strip(),
            "This node keeps up with the run, so that a script starts from the newest model.",
        )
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
    if facts.condition is not Condition.ISOLATED or facts.num_unready or _connection(facts):
        return None
    if _cut_off(facts):
        return None
    waits = facts.awaited or _waiting_for_learner(facts)
    trains = not (facts.learner_death or facts.learner_still_s or waits)
    if not (facts.isolation_reason or (facts.num_silent and trains)):
        return None
    locally = f": training locally, {facts.activity_alone}, and looking for the others"
    why, remedy = _why_out_of_reach(facts)
    outlook = "Merging resumes as soon as another node answers."
    if facts.stops_in_s:
        minutes = plural(math.ceil(facts.stops_in_s / 60), "minute")
        outlook = f"Unless a peer answers, training stops in {minutes}. {_TRAIN_ALONE}"
    headline = f"No other node can be reached{locally if trains else ''}."
    return Finding.of(Cause.ISOLATED, headline, why, f"{remedy} {outlook}")


def _why_out_of_reach(facts: Facts) -> tuple[str, str]:
    """Returns the cause, as far as the node knows it, and what to do."""
    if (reason := facts.isolation_reason) is None:
        names = facts.silent_names
        silence = f"Nothing arrives from {name_list(names)}." if names else ""
        if facts.hears_first_peer:
            return silence, "The bootstrap peer answers, so ask whether the others are online."
        return silence, "The others may be offline, or this machine's network may have failed."
    if not facts.has_network:
        return "This machine has no network.", "Check its cable, Wi-Fi or VPN."
    if facts.has_first_peer_left and not facts.num_silent:
        return "The bootstrap peer has said goodbye.", "Ask the owner when it will be back."
    return (
        f"The peers through which it was connected do not answer. {_as_sentence(reason)}",
        "Ask the owner if the bootstrap peer runs, and check this machine's internet connection.",
    )


def _training(facts: Facts) -> Finding:
    if facts.condition is not Condition.ISOLATED:
        return Finding.of(Cause.TRAINING, facts.activity)
    locally = f"Training locally, {facts.activity_alone}."
    if _connection(facts):
        return Finding.of(Cause.ALONE, locally)
    why = "No other node trains in this run just now."
    if facts.num_unready:
        are = "is" if facts.num_unready == 1 else "are"
        why = f"{plural(facts.num_unready, 'other node')} {are} here, but not ready to merge."
    advice = "Nothing is wrong with this machine's connection." if facts.hears_anybody else ""
    return Finding.of(Cause.ALONE, locally, why, advice)


# ---------------------------------------------------------------- problems of the whole run


def _step_overdue(facts: Facts) -> Finding | None:
    is_followed = facts.condition is Condition.FOLLOWING and facts.num_ready
    if not (facts.is_step_overdue and (is_followed or _should_train(facts))):
        return None
    return Finding.of(
        Cause.STEP_OVERDUE,
        "This step takes much longer than those before it.",
        "",
        "The synchronizer's page shows which trajectories it waits for. Restarting it is safe.",
    )


def _not_learning(facts: Facts) -> Finding | None:
    if (last := facts.learning) is None or last.steps_unlearnt < UNLEARNT_STEPS:
        return None
    if last.reward is None:
        why, advice = "The task's code gives no reward.", "The members' logs have its errors."
    elif (last.alike_share or 0) < 1:
        why = "The learners drop their episodes as too old, or their gradients are not finite."
        advice = "The members' pages tell which."
    elif (cut := last.cut_share or 0) > 0.5:
        why = f"A limit cuts off {cut:.0%} of the answers, and a group's rewards are all equal."
        advice = (
            "Start anew with a higher rl.answer_tokens_max, rl.turns_max or data.sequence_length."
        )
    else:
        why = f"All answers to a prompt get the same reward, on average {last.reward:.3g}."
        advice = (
            "Unless that is the most, read the episodes. The model may need easier prompts or a "
            "reward for partial success. If it has settled on one answer, use `p2pdiloco rollback "
            "--best` and a lower rate."
        )
    headline = f"The last {last.steps_unlearnt:,} steps had nothing to learn from."
    return Finding.of(Cause.NOT_LEARNING, headline, why, advice)


def _little_gain(facts: Facts) -> Finding | None:
    if not facts.poor_gain or facts.condition not in (Condition.TRAINING, Condition.FOLLOWING):
        return None
    is_dominated = facts.poor_gain.is_dominated
    advice = remedies(could_use_adapter=facts.could_use_adapter, is_dominated=is_dominated)
    return Finding.of(
        Cause.LITTLE_GAIN,
        "This swarm is unlikely to beat its fastest member.",
        f"By a rough estimate, {facts.poor_gain.reason}.",
        f"The run's owner could {advice}.",
    )


RULES: tuple[Callable[[Facts], Finding | None], ...] = (
    _finished,
    _paused,
    _leaving,
    _disk,
    _learner_dead,
    _learner_stuck,
    _rollouts_dead,
    _key_in_use,
    _connection,
    _unavailable,
    _faulty,
    _loss_jumped,
    _work_refused,
    _starting,
    _going_back,
    _awaiting_start,
    _without_training,
    _cut_off,
    _slow_uplink,
    _waiting_for_learner,
    _isolated,
    _training,
    _gpu_unused,
    _relayed,
    _step_overdue,
    _not_learning,
    _little_gain,
)


def _should_train(facts: Facts) -> bool:
    return facts.condition in (Condition.FETCHING, Condition.TRAINING, Condition.ISOLATED)


def _error_summary(death: Death) -> str:
    words = death.summary
    if len(words) > REASON_CHARACTERS_MAX:
        return f"{words[:REASON_CHARACTERS_MAX]}…"
    return f"{words.rstrip('.')}."


def _advice_on_death(death: Death) -> str:
    if death.may_lack_memory:
        return "If this keeps happening, close other programs or give the node more memory."
    return "The cause is on this machine. The node tries again by itself, so mending it is enough."


def _as_sentence(text: str) -> str:
    """Peers get their short ids, as everywhere on the page."""
    text = re.sub(r"(?<![\w/])12D3KooW\w{36}(\w{8})\b", r"…\1", text)
    return f"{text[0].upper()}{text[1:].rstrip('.')}." if text else ""
