"""Builds the status sections about the whole run: its progress, access, orders and defences."""

import statistics
from collections.abc import Callable
from typing import assert_never

from p2pdiloco.display import percent_of, progress_words, rough_duration
from p2pdiloco.node import Node
from p2pdiloco.planning.gain import GainEstimate, effective_members_of
from p2pdiloco.planning.link_budget import merge_density
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import (
    Amendment,
    Finish,
    OrderBody,
    Revocation,
    Rollback,
    Roster,
    Start,
)
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.suspicion import Accusation
from p2pdiloco.spec import RunSpec
from p2pdiloco.views import SpeedView
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.figures import plural, speed_words

ORDERS_SHOWN = 20

Label = Callable[[PeerId], str]
"""Returns the text by which people recognize a member."""


def completion(
    node: Node,
    have_merges_stalled: bool,
    export_command: str,
    unit: str = "token",
    is_saved: bool = True,
) -> whole_run.Completion:
    """Returns how far the run is and how much time is left, or says why that is unknown."""
    progress = node.read.progress()
    merged = progress.tokens_merged
    end = progress.end_tokens
    speed = node.read.speed()
    tokens_per_s = speed.tokens_per_s if speed.is_measured else None
    is_finished = node.is_finished
    percent = percent_of(merged, end) if end else None
    words = progress_words(merged, end, unit)
    left_s = None
    if node.condition is Condition.FETCHING:
        percent = None
        words = "not known until the model is here"
    elif progress.is_ending:
        left_s = 0.0 if is_finished else None
        tokens_per_s = None
        if progress.lacks_final_model:
            words += "; the final model is not here"
        elif percent != 100:
            words += "; ended by the owner"
    elif progress.awaits_start:
        words += "; the run has not started"
    elif node.read.attendance().why_waiting:
        words += "; the run waits for a member"
        tokens_per_s = None
    elif not end:
        words += "; no end is set"
    else:
        left_s = None if have_merges_stalled else speed.left_s
        words += f"; {_time_left(speed, have_merges_stalled, unit)}"
    return whole_run.Completion(
        tokens_merged=merged,
        end_tokens=end,
        percent=percent,
        tokens_per_s=tokens_per_s,
        left_s=left_s,
        words=words,
        export_command=export_command if is_finished else None,
        is_final=is_finished and progress.is_final and is_saved,
    )


def orders(node: Node, label: Label, unit: str = "token") -> list[whole_run.Order]:
    """Returns the owner's last orders, newest first."""
    log = node.read.orders()
    return [
        view.snapshot(
            whole_run.Order, each, kind=each.body.kind, words=_describe(each.body, label, unit)
        )
        for each in reversed(log.orders[-ORDERS_SHOWN:])
    ]


def learning_rates(node: Node, spec: RunSpec, is_script: bool = False) -> whole_run.LearningRates:
    """Returns the learning rates in force, and their source. A script sets its own inner rates."""
    amended = node.read.training().amendment
    newest = node.read.orders().amendment
    source = "the owner's amendment" if _rates_in(amended) else "the run spec"
    if _rates_in(newest) != _rates_in(amended):
        source += f", until version {newest.from_version}"
    muon = amended.muon_learning_rate or spec.inner.muon_learning_rate
    inner = amended.inner_learning_rate or spec.inner.learning_rate
    return whole_run.LearningRates(
        inner=None if is_script else inner,
        muon=muon if spec.inner.optimizer == "muon" and not is_script else None,
        outer=amended.outer_learning_rate or spec.outer.learning_rate,
        source=source,
    )


def defences(node: Node, label: Label) -> whole_run.Defences | None:
    """Returns the flagged members and the outcomes of audits, or None unless the run is robust."""
    if not node.config.is_robust:
        return None
    found = node.read.defences()
    me = node.config.me
    flagged = sorted(found.flagged, key=lambda peer: (peer != me, peer))[: view.MEMBERS_MAX]
    audits = {outcome: found.audits.get(outcome, 0) for outcome in ("right", "false", "failed")}
    words = "{right} right, {false} false, {failed} not completed".format_map(audits)
    return whole_run.Defences(
        named=[_flagged(peer, found.flagged[peer], peer == me, label) for peer in flagged],
        audits=audits,
        words=words if any(found.audits.values()) else "none by this node",
    )


def estimate_gain(
    node: Node, num_values: int, period_s: float, has_forecast: bool = False
) -> GainEstimate | None:
    """Estimates whether the swarm beats its fastest member, from its speed and its period.

    Returns None unless two members train, nobody loads, and all speeds are measured.
    """
    rounds = node.read.rounds()
    speed = node.read.speed()
    speeds = speed.members
    if len(speeds) < 2 or not (speed.is_complete and period_s) or node.read.progress().is_ending:
        return None
    num_merges = None
    if speed.left_s is not None:
        num_merges = min(each.version for each in node.read.fragments()) + speed.left_s / period_s
    own = node.read.training()
    uplinks_mb_s = [each.uplink_mb_s for each in node.read.ready_heartbeats().values()]
    if own.is_ready:
        uplinks_mb_s.append(own.uplink_mb_s)
    uplinks = [1e6 * mb_s for mb_s in uplinks_mb_s if mb_s]
    plan = rounds.plan if has_forecast else None
    density = (plan.usual_density or plan.density) if plan else None
    return GainEstimate(
        period_s=period_s,
        num_merges=num_merges,
        num_values=num_values,
        uplink=statistics.median_high(uplinks) if uplinks else None,
        fastest_share=max(speeds) / speed.tokens_per_s,
        merge_density=density and merge_density(density, len(speeds)),
        divides_batch=node.config.divides_batch,
        effective_members=effective_members_of(speeds) * speed.tokens_per_s / sum(speeds),
    )


def _time_left(speed: SpeedView, have_merges_stalled: bool, unit: str) -> str:
    """Says how much time is left in a run that has an end, or why that is unknown."""
    if have_merges_stalled:
        return "time left is unknown, because merges have stalled"
    if not speed.members:
        return "time left is unknown until a member trains"
    if speed.left_s is None:
        return "time left is unknown until the members' speed is measured"
    rate = speed_words(speed.tokens_per_s, unit)
    return f"about {rough_duration(speed.left_s)} left to train, at {rate}"


def _flagged(peer: PeerId, why: Accusation, is_self: bool, label: Label) -> whole_run.FlaggedMember:
    who = "This node" if is_self else f"Member {label(peer)}"
    grounds = f"{why.num_accusers} members accuse it"
    if why.proof:
        grounds = f"The proof is merge record {why.proof[:12]}, which it has signed"
    words = f"{who} is flagged as faulty and is left out: {why.reason}. {grounds}."
    return view.snapshot(whole_run.FlaggedMember, why, peer=peer, is_self=is_self, words=words)


def _describe(body: OrderBody, label: Label, unit: str) -> str:
    """Returns what an order says, in words for the status page."""
    match body:
        case Revocation(members, invites, kept):
            parts = [f"member {label(peer)}" for peer in members]
            parts += [f"invite {key[:8]}" for key in invites]
            keeps = f"; keep {plural(len(kept), 'member')} already admitted" if kept else ""
            return f"Revoke {', '.join(parts)}{keeps}."
        case Amendment():
            rates = ", ".join(_rates_in(body)) or "as in the run spec"
            words = f"Learning rates from version {body.from_version}: {rates}."
            if body.end_tokens:
                return f"{words} End after {body.end_tokens:,} {unit}s."
            return words if body.end_tokens is None else f"{words} The run has no end."
        case Start():
            return "Start without waiting for more members."
        case Roster(entries):
            examples = plural(sum(each.size.examples for each in entries if each.size), "example")
            words = f"Expect {plural(len(entries), 'member')}, with {examples} so far."
            return f"{words} End after {body.end_tokens:,} {unit}s." if body.end_tokens else words
        case Finish():
            return "Finish the run."
        case Rollback():
            return f"Go back to version {body.version}."
        case _:
            assert_never(body)


def _rates_in(amendment: Amendment) -> list[str]:
    """Lists the learning rates that an amendment sets, such as "outer 0.7"."""
    rates = {
        "inner": amendment.inner_learning_rate,
        "Muon": amendment.muon_learning_rate,
        "outer": amendment.outer_learning_rate,
    }
    return [f"{name} {rate:g}" for name, rate in rates.items() if rate]
