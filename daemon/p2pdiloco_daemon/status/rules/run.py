"""The rules for problems of the training itself, which no one machine or link explains."""

from p2pdiloco.planning.gain import remedies
from p2pdiloco.protocol.names import name_list
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.rules.wording import as_sentence
from p2pdiloco_daemon.system.private_text import private

UNLEARNT_STEPS = 5
"""The owner is told after this many consecutive RL steps without a gradient."""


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
