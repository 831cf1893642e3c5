"""The rules for problems in reaching the other nodes, or in being admitted by them."""

from p2pdiloco.protocol.state import Condition
from p2pdiloco_bootstrap.libp2p.nat.reach import RELAYED_ADVICE
from p2pdiloco_bootstrap.membership.key_use import advice_on_twin
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.findings import Cause, Finding
from p2pdiloco_daemon.status.rules.wording import as_sentence

HOW_TO_GET_IN = (
    "Ask the owner whether the run is over, or to start `train` or `bootstrap` again. Or ask a "
    'member for the line "for newcomers" on their status page or in `p2pdiloco status`, stop this '
    "node, and run that `join --via` command with your invite."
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


def connection(facts: Facts) -> Finding | None:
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
    if connection(facts):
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
