"""Builds the status sections about this node's work: its learner, its rounds and its disk."""

from dataclasses import asdict, replace

from p2pdiloco.node import Node
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.replica import Replica
from p2pdiloco.pacing.pacer import NextSync
from p2pdiloco.planning.gain import GainEstimate
from p2pdiloco.views import FragmentView
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.storage.node_storage import NodeStorage
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

DIGEST_SHOWN = 12
"""The number of characters that are shown of a digest."""


OVER_BUDGET = "memory is short, so every merge is written"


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
        fragments=paced.syncs,
        target_s=paced.served.target_s if paced.served else None,
        per_token=bool(paced.served and paced.served.per_token),
        quiet=paced.quiet,
        syncing=paced.syncing,
        answers_total=paced.num_answers,
        relearned=paced.times_relearned,
    )


def with_rounds(status: view.Status, shell: NodeShell, started: float, now: float) -> view.Status:
    """Adds the synchronizer, the rounds and the fragments. The times are monotonic."""
    node = shell.node
    rounds = node.read.rounds()
    fragments = node.read.fragments()
    first_merge_at = shell.first_merge_at
    # The status names one synchronizer, which is that of the first fragment.
    peer, term, attempt = node.read.terms()[0]
    is_self = peer == node.config.me
    return replace(
        status,
        run_merges=sum(max(0, each.version) for each in fragments),
        merges_total=rounds.num_merges,
        first_merge_s=None if first_merge_at is None else first_merge_at - started,
        synchronizer=view.Synchronizer(peer=peer, is_self=is_self) if peer else None,
        term=term,
        attempt=attempt,
        disagreement=shell.strategy.disagreement(),
        rounds=[
            view.snapshot(view.Round, each, seconds_ago=now - each.at)
            for each in reversed(rounds.recent)
        ],
        fragments=[_fragment(each, shell.storage.replica, now) for each in fragments],
    )


def unmerged_s(node: Node, period_s: float) -> float:
    """Returns how old any member's work gets before it is merged.

    A step must end first, and then waits for the next merge. That takes a period, or longer if the
    member has already trained for longer without one.
    """
    if node.is_finished:
        return 0.0
    own_steps = [each.steps for each in node.read.fragments()]
    learners = [(node.read.training().step_s, max(own_steps))]
    learners += [(h.step_s, max(h.local_steps)) for h in node.read.ready_heartbeats().values()]
    ages_s = [step_s + max(period_s, steps * step_s) for step_s, steps in learners if step_s]
    return max(ages_s, default=0.0)


def checkpoint(
    storage: NodeStorage,
    now: float,
    *,
    save_period_s: float | None,
    unmerged_s: float,
    written_last_day_bytes: int | None,
    budget_bytes_per_day: int,
) -> view.Checkpoint:
    """Builds the section about saving. The writes include those of child processes."""
    disk = storage.disk
    last_saved_s_ago = None if disk.saved_at is None else now - disk.saved_at
    unsaved_s = save_period_s
    if disk.error and last_saved_s_ago:
        unsaved_s = (unsaved_s or 0.0) + last_saved_s_ago
    at_risk_s = (unsaved_s or 0.0) + unmerged_s
    return view.Checkpoint(
        last_saved_s_ago=last_saved_s_ago,
        error=disk.error,
        bytes_on_disk=storage.bytes_on_disk,
        written_last_day_bytes=written_last_day_bytes,
        budget_bytes_per_day=budget_bytes_per_day,
        at_risk_s=at_risk_s or None,
        save_period_s=unsaved_s,
        why_over_budget=None if disk.keeps_budget else OVER_BUDGET,
        unsaved_merges=storage.log.num_unsaved,
    )


def _describe_sync(sync: NextSync) -> str:
    """Says which sync comes next, and why it is ready or deferred."""
    what = f"sync of fragment {sync.fragment} at step {sync.steps}"
    if sync.steps < sync.opens:  # "At step 3 of 10" means that the sync may begin at step 10.
        return f"{what} of {sync.opens}"
    if sync.asks_for_time:
        return f"{what}, by step {sync.closes} at the latest, waiting because {sync.reason}"
    return f"{what}, ready because {sync.reason}"


def _fragment(fragment: FragmentView, replica: Replica, now: float) -> view.Fragment:
    held = replica.state(fragment.index)
    if held and _is_just_replaced(held, fragment):
        held = None
    head = fragment.head
    return view.Fragment(
        index=fragment.index,
        version=fragment.version,
        head_version=max(fragment.newest_seen, fragment.version),
        state=_sync_state(fragment),
        num_values=replica.fragments[fragment.index].size,
        digest=held.digest[:DIGEST_SHOWN] if held else None,
        record_digest=head.digest[:DIGEST_SHOWN] if head else None,
        local_steps=fragment.steps,
        merged_tokens=head.tokens_total if head else 0,
        damaged_times=fragment.times_damaged,
        mended_s_ago=None if fragment.mended_at is None else now - fragment.mended_at,
    )


def _is_just_replaced(held: FragmentState, fragment: FragmentView) -> bool:
    """Returns whether the state is a new one, of which the core learns in a moment.

    A catch-up may load the same version of another lineage.
    """
    if fragment.is_catching_up and fragment.head:
        return held.digest != fragment.head.state_digest
    return held.version != fragment.version


def _sync_state(fragment: FragmentView) -> view.FragmentSync:
    if fragment.is_diverged:
        return view.FragmentSync.DIVERGED
    if fragment.chain is None:
        return view.FragmentSync.FETCHING if fragment.is_fetching else view.FragmentSync.EMPTY
    behind = fragment.newest_seen > fragment.version
    return view.FragmentSync.BEHIND if behind else view.FragmentSync.IN_SYNC
