"""Builds the status sections about rounds: the synchronizer, recent merges and the fragments."""

from dataclasses import replace

from p2pdiloco.node import Node
from p2pdiloco.optim.replica import Replica
from p2pdiloco.views import FragmentView
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

DIGEST_SHOWN = 12
"""The number of characters that are shown of a digest."""


def with_rounds(status: view.Status, shell: NodeShell, started: float, now: float) -> view.Status:
    """Returns `status` with these sections. `started` and `now` are monotonic times."""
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


def _fragment(fragment: FragmentView, replica: Replica, now: float) -> view.Fragment:
    held = replica.state(fragment.index)
    if held and held.version != fragment.version:
        held = None  # The state has just been replaced, which the core learns in a moment.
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


def _sync_state(fragment: FragmentView) -> view.FragmentSync:
    if fragment.is_diverged:
        return view.FragmentSync.DIVERGED
    if fragment.chain is None:
        return view.FragmentSync.FETCHING if fragment.is_fetching else view.FragmentSync.EMPTY
    behind = fragment.newest_seen > fragment.version
    return view.FragmentSync.BEHIND if behind else view.FragmentSync.IN_SYNC
