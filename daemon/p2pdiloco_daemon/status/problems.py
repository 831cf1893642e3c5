"""The rules that find a node's problems. Each returns a finding if it applies to the facts.

The problems of this machine come first, then those of its connections, and then those of the
training. `RULES` in `diagnosis.py` gives their precedence.
"""

import re

from p2pdiloco.planning.gain import remedies
from p2pdiloco.protocol.names import name_list
from p2pdiloco.protocol.state import Condition
from p2pdiloco_bootstrap.libp2p.nat.reach import RELAYED_ADVICE
from p2pdiloco_bootstrap.membership.key_use import advice_on_twin
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.processes.diagnostics import Death

REASON_CHARACTERS_MAX = 400
"""The most characters that are shown of a child's stderr. The status has all in `last_error`."""


HOW_TO_GET_IN = (
    "Ask the owner whether the run is over, or to start `train` or `bootstrap` again. Or ask a "
    'member for the line "for newcomers" on their status page or in `p2pdiloco status`, stop this '
    "node, and run that `join --via` command with your invite."
)


UNLEARNT_STEPS = 5
"""The owner is told after this many consecutive RL steps without a gradient."""


def disk_fails(facts: Facts) -> Finding | None:
    """Reports a disk that is full, or that fails for another reason."""
    meanwhile = "The node continues in memory, and" if facts.condition else "The node"
    if facts.is_disk_full or facts.file_lacks_room:
        error = facts.disk_error if facts.is_disk_full else facts.file_problem
        return Finding.of(
            Cause.DISK_FULL,
            "The disk is full.",
            as_sentence(error or ""),
            f"Free some space on the disk of {facts.directory}. "
            f"{meanwhile} writes again by itself as soon as there is room.",
        )
    if facts.disk_error is None:
        return None
    return Finding.of(
        Cause.DISK_ERROR,
        "The checkpoint cannot be written.",
        as_sentence(facts.disk_error),
        f"Check the disk of {facts.directory}. {meanwhile} keeps trying.",
    )


def learner_dead(facts: Facts) -> Finding | None:
    if facts.learner_death is None or not facts.should_train:
        return None
    return Finding.of(
        Cause.LEARNER_DEAD,
        "The learner process has stopped, and is being restarted.",
        _error_summary(facts.learner_death),
        _advice_on_death(facts.learner_death),
    )


def learner_stuck(facts: Facts) -> Finding | None:
    if facts.learner_still_s is None or facts.is_script or not facts.should_train:
        return None
    return Finding.of(
        Cause.LEARNER_STUCK,
        f"The learner has taken no step for more than {facts.learner_still_s:.0f} s.",
        "Its process hangs, was stopped, or is short of CPU time or memory.",
        "The node restarts a learner that hangs. Check whether this machine is overloaded.",
    )


def rollouts_dead(facts: Facts) -> Finding | None:
    if facts.rollouts_death is None:
        return None
    return Finding.of(
        Cause.ROLLOUTS_DEAD,
        "The rollout worker has stopped, and is being restarted.",
        _error_summary(facts.rollouts_death),
        _advice_on_death(facts.rollouts_death),
    )


def gpu_unused(facts: Facts) -> Finding | None:
    if not facts.idle_gpus or facts.condition not in (Condition.TRAINING, Condition.ISOLATED):
        return None
    return Finding.of(
        Cause.GPU_UNUSED,
        "This node trains on the CPU, although the machine has a GPU.",
        as_sentence("; ".join(facts.idle_gpus)),
        "See whether a build of torch fits the GPU (docs/how-to/install.md#which-torch), "
        "or join with `--device cpu` to keep using the CPU.",
    )


def key_in_use(facts: Facts) -> Finding | None:
    if not facts.has_twin:
        return None
    return Finding.of(
        Cause.KEY_IN_USE,
        "Another machine has used this node's key in the last minutes.",
        "That happens when a node's directory is copied.",
        advice_on_twin(is_member=not facts.is_bootstrap_peer),
    )


def connection_fails(facts: Facts) -> Finding | None:
    """Reports that p2pd is down, or that the members refuse this node's certificate."""
    if facts.network_problem:
        return Finding.of(
            Cause.NETWORK_DOWN,
            "This node's network process is down.",
            f"{facts.network_problem.rstrip('.')}.",
            "If this keeps happening, find out what stops the program p2pd on this machine.",
        )
    if facts.hears_anybody or facts.is_receiving or not facts.refusal:
        return None
    return Finding.of(
        Cause.REFUSED,
        "The run's members refuse this node.",
        f"Member {facts.refusal}.",
        "The connection works. Check this machine's clock, or ask the owner for a new invite.",
    )


def unavailable(facts: Facts) -> Finding | None:
    """Reports an unavailable spec or file, unless a refusal or a full disk explains it."""
    if connection_fails(facts):
        return None
    if facts.no_spec:
        detail = as_sentence(facts.isolation_reason or facts.no_spec)
        return Finding.of(Cause.RUN_NOT_FOUND, "Looking for the run.", detail, HOW_TO_GET_IN)
    if facts.file_problem and not facts.file_lacks_room:
        return Finding.of(Cause.FILE_UNAVAILABLE, "Waiting for a file.", facts.file_problem)
    is_cut_off = not (facts.hears_anybody or facts.is_receiving)
    if facts.condition is Condition.FETCHING and is_cut_off and facts.isolation_reason:
        headline = "Nobody who has the model can be reached."
        return Finding.of(
            Cause.NO_DONOR, headline, as_sentence(facts.isolation_reason), HOW_TO_GET_IN
        )
    return None


def slow_uplink(facts: Facts) -> Finding | None:
    if not facts.needed_uplink:
        return None
    return Finding.of(
        Cause.SLOW_UPLINK,
        "This node does not train, because its uploads would slow the others down.",
        f"It can send {8e-6 * facts.uplink:.3g} Mbit/s, and would need "
        f"{8e-6 * facts.needed_uplink:.3g} Mbit/s. It still receives the model.",
        "Stop other uploads, use a faster connection, or raise the upload limit if you have set "
        "one with `p2pdiloco limit`. The node then takes part again by itself.",
    )


def relayed(facts: Facts) -> Finding | None:
    """Reports a node whose tunnels all lead through a free relay."""
    if facts.why_stays_relayed is None:
        return None
    return Finding.of(
        Cause.RELAYED,
        "This node's traffic to other homes passes a free relay, which is slow.",
        as_sentence(facts.why_stays_relayed),
        RELAYED_ADVICE,
    )


def reward_fails(facts: Facts) -> Finding | None:
    if facts.reward_failure is None:
        return None
    where = f"for {name_list(facts.failing_names)}" if facts.failing_names else "on this machine"
    return Finding.of(
        Cause.REWARD_FAILS,
        f"The reward keeps failing {where}.",
        as_sentence(f"the last error: {private(facts.reward_failure)}"),
        "Answers without a reward do not count. The node tries again after growing pauses, and at "
        "once if it is restarted.",
    )


def faulty(facts: Facts) -> Finding | None:
    if not facts.is_faulty:
        return None
    return Finding.of(Cause.FAULTY, "The other members leave this node's work out.")


def loss_jumped(facts: Facts) -> Finding | None:
    jump = facts.loss_jump
    if jump is None:
        return None
    now = "is no longer finite" if jump.loss is None else f"has jumped to {jump.loss:.3f}"
    return Finding.of(
        Cause.LOSS_JUMPED,
        f"The held-out loss {now}.",
        f"It was {jump.kept_loss:.3f} at version {jump.kept_version}, which this peer has kept.",
        "`p2pdiloco rollback --best` takes every member back there. "
        "`p2pdiloco amend` lowers the learning rates, and `p2pdiloco revoke` removes a member.",
    )


def work_refused(facts: Facts) -> Finding | None:
    """Reports that this node has refused another member's unwitnessed work."""
    if not facts.why_work_is_refused:
        return None
    return Finding.of(
        Cause.WORK_REFUSED,
        "This node rejected updates that one member trained alone.",
        as_sentence(facts.why_work_is_refused),
        "It keeps the model from before. That member may have overfitted, or be faulty. "
        "To have its model all the same, run `p2pdiloco export` on its machine.",
    )


def step_overdue(facts: Facts) -> Finding | None:
    """Reports an RL step that takes much longer than the earlier ones."""
    is_followed = facts.condition is Condition.FOLLOWING and facts.num_ready
    if not (facts.is_step_overdue and (is_followed or facts.should_train)):
        return None
    return Finding.of(
        Cause.STEP_OVERDUE,
        "This step takes much longer than those before it.",
        "",
        "The page of the member that hands out this step shows which trajectories it waits for. "
        "Restarting that member is safe.",
    )


def not_learning(facts: Facts) -> Finding | None:
    """Reports an RL run whose recent steps had no gradient, with the likeliest reason."""
    last = facts.learning
    if last is None or last.reward is None or last.steps_unlearnt < UNLEARNT_STEPS:
        return None
    cut = last.cut_share or 0
    if (last.alike_share or 0) < 1:
        why = "The learners drop their episodes as too old, or their gradients are not finite."
        advice = "The members' status pages show which of the two it is."
    elif cut > 0.5:
        why = f"A limit cuts off {cut:.0%} of the answers, and a group's rewards are all equal."
        advice = (
            "Start anew with a higher rl.answer_tokens_max, rl.turns_max or data.sequence_length."
        )
    else:
        why = f"All answers to a prompt get the same reward, on average {last.reward:.3g}."
        advice = (
            "Unless that is the highest reward, read the episodes. The model may need easier "
            "prompts or a reward for partial success. If it has settled on one answer, use "
            "`p2pdiloco rollback --best` and a lower rate."
        )
    headline = f"The last {last.steps_unlearnt:,} steps had nothing to learn from."
    return Finding.of(Cause.NOT_LEARNING, headline, why, advice)


def little_gain(facts: Facts) -> Finding | None:
    """Tells the owner of a swarm that is unlikely to beat its fastest member alone.

    With their own data, members train together for that data, and not for speed.
    """
    if facts.has_own_data or facts.num_loading:
        return None
    if not facts.poor_gain or facts.condition not in (Condition.TRAINING, Condition.FOLLOWING):
        return None
    is_dominated = facts.poor_gain.is_dominated
    advice = remedies(could_use_adapter=facts.could_use_adapter, is_dominated=is_dominated)
    return Finding.of(
        Cause.LITTLE_GAIN,
        "This swarm is unlikely to beat its fastest member.",
        f"By a rough estimate, {facts.poor_gain.reason}.",
        f"You could {advice}.",
    )


def as_sentence(text: str) -> str:
    """Capitalizes the text, ends it with a full stop, and shortens the peer ids in it."""
    text = re.sub(r"(?<![\w/])12D3KooW\w{36}(\w{8})\b", r"…\1", text)
    return f"{text[0].upper()}{text[1:].rstrip('.')}." if text else ""


def _error_summary(death: Death) -> str:
    """Returns the summary of a child's death as a sentence of bounded length."""
    words = death.summary
    if len(words) > REASON_CHARACTERS_MAX:
        return f"{words[:REASON_CHARACTERS_MAX]}…"
    return f"{words.rstrip('.')}."


def _advice_on_death(death: Death) -> str:
    if death.may_lack_memory:
        return "If this keeps happening, close other programs or give the node more memory."
    return "The cause is on this machine. Once you have fixed it, the node recovers by itself."
