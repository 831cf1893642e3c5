"""Collects the facts about a running core from which `status/diagnosis.py` says how it is doing."""

from dataclasses import replace

from p2pdiloco.node import Node
from p2pdiloco.protocol.names import name_and_id
from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.training.learner.supervision.report import STILL_S, LearnerReport
from p2pdiloco_daemon.training.reporting.member_status import MemberNames
from p2pdiloco_daemon.training.reporting.node_status import is_stalled


def with_stage(facts: Facts, node: Node) -> Facts:
    """Adds how far the node is on its way from fetching the model to the run's end."""
    progress = node.read.progress()
    attendance = node.read.attendance()
    return replace(
        facts,
        num_fragments_held=sum(each.chain is not None for each in node.read.fragments()),
        num_fragments=node.config.num_fragments,
        awaited=progress.why_not_started,
        why_waiting=attendance.why_waiting,
        left_behind=node.read.names_of(attendance.left_behind) if attendance.left_behind else "",
        # A finished node stays finished while it leaves, because an open page keeps showing the
        # last status that it got.
        condition=Condition.FINISHED if node.is_finished else node.condition,
        is_settled=node.is_settled and not progress.is_ending,
        ending=progress.end_explanation if progress.is_ending else "",
        is_unconfirmed=node.is_finished and not progress.is_final,
        going_back_to=min(progress.rollback_targets).version if progress.is_rolling_back else None,
    )


def with_members(facts: Facts, node: Node, names: MemberNames) -> Facts:
    """Adds whom this node hears. No count includes this node."""
    members = node.read.members()
    heard = [each for each in members if each.is_alive and each.heartbeat]
    trainers = [each for each in members if each.has_learner and not each.has_left]
    silent = [each for each in trainers if not each.is_alive]
    return replace(
        facts,
        activity_alone=node.read.activity_alone(),
        hears_anybody=bool(heard),
        hears_bootstrap_peer=any(each.is_owner for each in heard),
        has_bootstrap_peer_left=any(each.has_left and each.is_owner for each in members),
        silent_names=[name_and_id(each.peer, names.own_name(each)) for each in silent],
        num_ready=node.read.count_training(),
        num_unready=sum(each.is_alive and not each.is_training for each in trainers),
        num_loading=sum(each.is_loading for each in trainers),
        has_own_data=not node.config.shares_data,
        num_silent=len(silent),
    )


def with_obstacles(facts: Facts, node: Node) -> Facts:
    """Adds what keeps work from being merged."""
    defences = node.read.defences()
    own = node.read.training()
    plan = node.read.rounds().plan
    return replace(
        facts,
        is_faulty=node.config.me in defences.flagged,
        why_work_is_refused=defences.why_work_is_refused,
        uplink=1e6 * own.uplink_mb_s,
        needed_uplink=plan.needed_uplink if plan and own.is_uplink_too_slow else 0.0,
    )


def with_learner(facts: Facts, node: Node, learner: LearnerReport, now: float) -> Facts:
    """Adds what a node with a learner is doing."""
    others = plural(node.read.count_training(), "other member")
    waits = " This node waits for rollouts." if learner.state is view.LearnerState.IDLE else ""
    works = learner.state in (view.LearnerState.TRAINING, view.LearnerState.IDLE)
    is_detached = learner.state is view.LearnerState.DETACHED
    return replace(
        facts,
        activity=node.read.activity(others) + waits,
        learner_death=learner.death,
        # This fact means "no step for longer than this time", so it gets the threshold.
        learner_still_s=STILL_S if is_stalled(node, learner, now) else None,
        is_learner_starting=not (works and node.read.training().is_learner_alive),
        has_learner_loaded=learner.state is view.LearnerState.WAITING,
        is_evaluating=learner.is_evaluating,
        is_script=learner.is_script,
        why_detached=learner.why_detached if is_detached else None,
    )


def without_learner(facts: Facts, node: Node) -> Facts:
    """Adds what a node without a learner is doing."""
    return replace(facts, activity=_describe_following(node), only_serves=not node.config.is_owner)


def _describe_following(node: Node) -> str:
    num_training = node.read.count_training()
    num_loading = sum(each.is_loading for each in node.read.members())
    if not num_training:
        parts = ["Waiting for members: nobody is training"]
    else:
        parts = [f"Hosting the run, with {plural(num_training, 'member')} training"]
    if num_loading:
        verb = "is" if num_loading == 1 else "are"
        parts.append(f"{plural(num_loading, 'member')} {verb} loading the model")
    quorum = node.config.times.quorum
    if 0 < num_training < quorum and not node.config.gossip:
        parts.append(f"{quorum} are needed for a merge")
    return f"{'; '.join(parts)}."
