"""The rules for a node that has finished, is paused, or leaves."""

from dataclasses import replace

from p2pdiloco.protocol.state import Condition
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.rules.wording import ONLY_SERVES
from p2pdiloco_daemon.status.states import Remaining

_REMAINING = {
    Remaining.CHECK: ("Checking", "the work that a member did alone is being checked"),
    Remaining.EVALUATION: ("Evaluating", "the final model is being evaluated"),
    Remaining.RESUME: ("Waiting", "its evaluation waits for `p2pdiloco resume`"),
    Remaining.RESULTS: ("Evaluating", "members are evaluating the final model on their data"),
    Remaining.EXPORT: ("Exporting", "`train` is exporting the model"),
    Remaining.OWNERS_RESULT: ("Waiting", "the owner is evaluating the model"),
}
"""The label and the words for each kind of work that is left."""


def finished(facts: Facts) -> Finding | None:
    """Reports the end of the run. A node that cannot save its model has not finished yet."""
    if facts.condition is not Condition.FINISHED:
        return None
    if facts.is_model_unsaved:
        headline = "The run has ended, but this node has yet to save its model."
        advice = "Keep this node running until it can save. Until then, an export may be older."
        return replace(Finding.of(Cause.FINISHING, headline, advice=advice), tone="warn")
    detail = ONLY_SERVES if facts.only_serves else ""
    finding = Finding.of(Cause.FINISHED, f"The run is finished; {facts.ending}.", detail)
    if facts.is_unconfirmed:
        who = "another member" if facts.is_bootstrap_peer else "the run's owner or another member"
        advice = (
            f"To get the final model, keep this node running until {who} is online, and export "
            "after that."
        )
        return replace(finding, label="Unconfirmed", tone="warn", advice=advice)
    return replace(finding, tone="warn") if facts.disk_error else finding


_NEVER_SKIPPED = (Remaining.CHECK, Remaining.EXPORT)


def with_remaining(finding: Finding, facts: Facts) -> Finding:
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


def paused(facts: Facts) -> Finding | None:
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


def leaving(facts: Facts) -> Finding | None:
    if not facts.is_stopping and facts.condition is not Condition.LEFT:
        return None
    return Finding.of(Cause.LEAVING, "Leaving: saving and saying goodbye.")
