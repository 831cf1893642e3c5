"""Builds the status sections of a node that trains: its learner, its plan and its pacing."""

from dataclasses import asdict, replace

from p2pdiloco.node import Node
from p2pdiloco.planning.gain import GainEstimate
from p2pdiloco.views import NextSync
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport


def learner(node: Node, report: LearnerReport, now: float) -> view.Learner:
    own = node.read.training()
    must_rest = own.is_uplink_too_slow or bool(node.read.attendance().why_waiting)
    is_resting = must_rest and report.state is view.LearnerState.TRAINING
    is_held_by_node = node.read.progress().is_ending or is_resting
    is_detached = report.state is view.LearnerState.DETACHED
    takes_no_steps = is_held_by_node or is_detached or is_stalled(node, report, now)
    is_paused = report.paused or is_held_by_node
    return view.snapshot(
        view.Learner,
        report,
        state=view.LearnerState.PAUSED if is_paused else report.state,
        tokens_per_s=None if takes_no_steps else (own.tokens_per_s or None),
        processed_tokens_per_s=None,
        step_s=own.step_s or None,
    )


def is_stalled(node: Node, report: LearnerReport, now: float) -> bool:
    """Returns whether the learner should be taking steps, but has taken none for too long."""
    own = node.read.training()
    return not own.is_uplink_too_slow and report.stands_still(now, own.step_s)


def plan(node: Node, gain: GainEstimate | None) -> view.Plan | None:
    planned = node.read.rounds().plan
    if planned is None:
        return None
    own = node.read.training()
    section = view.Plan.of(planned, own.update_s, scales=node.config.autoscales, decay=own.decay)
    if own.is_uplink_too_slow:
        section = replace(section, offers="nothing, because its uplink is too slow")
    speed_up = gain.speed_up if gain else None
    return replace(section, member_factor=own.member_factor, speed_up=speed_up)


def pacing(node: Node) -> view.Pacing | None:
    """Returns None unless the run may put a merge off."""
    if not node.config.times.slack_steps:
        return None
    paced = node.read.pacing()
    nearest = min(paced.syncs, key=lambda sync: sync.closes - sync.steps)
    return view.Pacing(
        policy=node.config.pacing,
        sentence=_describe_sync(nearest),
        pressure=asdict(paced.pressure),
        fragments=[view.snapshot(view.NextSync, sync) for sync in paced.syncs],
        target_s=paced.served.target_s if paced.served else None,
        per_token=bool(paced.served and paced.served.per_token),
        quiet=view.snapshot(view.Bound, paced.quiet) if paced.quiet else None,
        syncing=view.snapshot(view.Bound, paced.syncing) if paced.syncing else None,
        answers_total=paced.num_answers,
        relearned=paced.times_relearned,
    )


def _describe_sync(sync: NextSync) -> str:
    """Says which sync comes next, and why it is ready or deferred."""
    what = f"sync of fragment {sync.fragment} at step {sync.steps}"
    if sync.steps < sync.opens:  # "At step 3 of 10" means that the sync may begin at step 10.
        return f"{what} of {sync.opens}"
    if sync.asks_for_time:
        return f"{what}, by step {sync.closes} at the latest, waiting because {sync.reason}"
    return f"{what}, ready because {sync.reason}"
