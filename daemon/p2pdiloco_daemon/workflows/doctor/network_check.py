"""Judges the bootstrap peer, the clock, this machine's reachability and its upload speed.

In a run that names relays, it also judges the tunnel and the path to each peer. The facts come from
a visit to a peer, or from the status of a running node.

A node asks the router for a TCP port by UPnP, and this check does not. It may therefore find a
machine reachable only by relay although members could dial its node directly.
"""

import re
from collections import Counter
from collections.abc import Mapping

from p2pdiloco.bandwidth.probe import CAPACITY_MAX
from p2pdiloco.display import short_id
from p2pdiloco.installation import advice_to_update
from p2pdiloco_bootstrap.libp2p.nat.reach import (
    RELAYED_ADVICE,
    TUNNEL_FAILS,
    PathKind,
    PeerPath,
    Reach,
)
from p2pdiloco_bootstrap.membership.certificate import Refusal
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.workflows.doctor.dialing import Attempt, Stage, Upload, VisitReport
from p2pdiloco_daemon.workflows.doctor.finding import BOOTSTRAP_PEER, Finding, Level
from p2pdiloco_daemon.workflows.doctor.target import Target

CHECKS = (BOOTSTRAP_PEER, "clock", "reach", "upload")
"""The names of these checks in the JSON report."""

_REACH_AND_UPLOAD = CHECKS[2:]

CLOCK_TOLERANCE_S = 5.0
"""A larger clock difference gives a warning, as it does in a running node."""
CLOCK_ERROR_MAX_S = 300.0
"""A larger clock difference is a problem. It is half the lifetime of a DHT record, beyond which
members treat each other's records as expired."""
SLOW_BYTES_PER_S = 125_000
"""An upload below this, which is 1 Mbit/s, gives a warning."""

_FORWARD = "forward a TCP port of the router to this machine, and join with --listen 0.0.0.0:PORT"
_PRIVATE = re.compile(
    r"/ip4/(127|10|192\.168|172\.(1[6-9]|2\d|3[01])|100\.(6[4-9]|[7-9]\d|1[01]\d|12[0-7]))\."
    r"|/ip6/(::1/|f[cde])"
)
"""Matches an address that the internet cannot reach: loopback, private, CGNAT or link-local."""

NO_TUNNEL_ADVICE = (
    "check this machine's connection, and that its firewall lets HTTPS out; without a tunnel, a "
    "run needs a VPN or an open port (docs/how-to/connecting.md)"
)


def network_findings(target: Target, report: VisitReport) -> list[Finding]:
    """Returns one finding for each of `CHECKS`."""
    peer = _bootstrap_peer(target, report)
    clock = _clock(report.clock_ahead_s)
    if target.is_running:
        return [peer, clock, *_from_node(target)]
    if report.upload is None:
        why = (
            "fix the run first" if target.problem else "this needs a peer that admits this machine"
        )
        return [peer, clock, *skipped(_REACH_AND_UPLOAD, why)]
    upload = _upload(report.upload, target.upload_cap_bytes_per_s)
    reach = _reach(report.is_dialable, report.has_relay)
    if report.tunnel and report.tunnel.has_relay and not report.is_dialable:
        reach = Finding("reach", Level.OK, "by tunnel: a relay has accepted this machine")
    return [peer, clock, reach, upload]


def skipped(checks: tuple[str, ...], reason: str) -> list[Finding]:
    return [Finding(check, Level.SKIPPED, reason) for check in checks]


def tunnel_findings(target: Target, report: VisitReport, why_untried: str | None) -> list[Finding]:
    """Returns the findings "tunnel" and "paths", from a running node or else from the visit."""
    if target.run is None or not target.run.relays:
        return []
    if target.status and target.status["network"].get("tunnel"):
        return _tunnel_of_node(target.status)
    if report.tunnel is None:
        why = why_untried or "the visit did not get that far"
        return [Finding("tunnel", Level.SKIPPED, why)]
    result = report.tunnel
    outer_address = "known" if result.has_outer_address else "not known"
    state = f"{result.state}; this machine's outer address is {outer_address}"
    return [_tunnel(state), _paths(result.paths, result.why_not_direct)]


def _bootstrap_peer(target: Target, report: VisitReport) -> Finding:
    describe = _judge_answer if report.peer else _judge_silence
    level, text, advice = describe(target, report)
    attempts = tuple(map(Attempt.words, report.attempts))
    return Finding(BOOTSTRAP_PEER, level, text, advice, attempts)


def _judge_silence(target: Target, report: VisitReport) -> tuple[Level, str, str]:
    """Returns the level, text and advice for a run in which no peer has answered."""
    if report.obstacle:
        return Level.PROBLEM, f"no handshake was tried: {report.obstacle[0]}", report.obstacle[1]
    advice = _advice_for(report.attempts)
    if report.tunnel and report.tunnel.has_relay:
        advice = "the relay answers, so ask the owner whether `train` or `bootstrap` is running"
    elif report.tunnel:
        advice = "fix the tunnel first; see below"
    if target.spec:
        return Level.WARNING, "does not answer; a member continues with the others", advice
    return Level.PROBLEM, "does not answer", f"{advice}; or `join --via` another member"


def _advice_for(attempts: tuple[Attempt, ...]) -> str:
    """Returns the advice that fits the address that got furthest."""
    best = max(attempts, key=lambda each: list(Stage).index(each.stage))
    if best.stage is Stage.ADDRESS:
        return "ask the owner for a new invite"
    if best.stage is Stage.LOOKUP:
        return "check this machine's connection, and ask the owner whether the name is still right"
    if best.stage is Stage.HANDSHAKE:
        return "another program has that port, or the bootstrap peer hangs: tell the owner"
    is_refused = any(each.is_refused for each in attempts)
    restart = "ask the owner to start `p2pdiloco bootstrap` again, or `train` if they used that"
    is_loopback = all(each.address.startswith(("/ip4/127.", "/ip6/::1/")) for each in attempts)
    is_private = all(_PRIVATE.match(each.address) for each in attempts)
    if is_private and not (is_loopback and is_refused):
        inside = f"; if you are on it, {restart}" if is_refused else ""
        return (
            "these are addresses of a private network: join its VPN, or ask the owner for a public "
            f"one (--announce) or a relay (--relay){inside}"
        )
    if is_refused:
        return restart
    return (
        "check this machine's connection and firewall, and ask the owner whether the port is open"
    )


def _judge_answer(target: Target, report: VisitReport) -> tuple[Level, str, str | None]:
    """Returns the level, text and advice for a run in which a peer has answered."""
    if report.failure:
        advice = "it may still be starting: try again, and then tell the owner"
        return Level.PROBLEM, f"is there, but gives no spec: {report.failure}", advice
    if report.incompatibility:
        return Level.PROBLEM, f"answers, but {report.incompatibility}", advice_to_update()
    if report.refusal == Refusal.MISSING.value and target.is_running:
        text = "answers; admission is not tested beside a running node, unless an INVITE is given"
    elif report.refusal:
        is_banned = report.refusal == Refusal.REVOKED.value
        advice = "talk to the owner" if is_banned else "join with a new invite from the owner"
        return Level.PROBLEM, f"answers, but refuses this machine: {report.refusal}", advice
    else:
        assert report.spec
        text = f"answers and admits this machine to the run {report.spec.name}"
    bootstrap_peer = report.attempts[0].peer  # Its addresses are tried first.
    if report.peer != bootstrap_peer:
        return Level.WARNING, f"does not answer, but a member {text}", "tell the owner"
    return Level.OK, text, None


def _clock(ahead_s: float | None) -> Finding:
    if ahead_s is None:
        return Finding("clock", Level.SKIPPED, "no peer has reported its time")
    if abs(ahead_s) <= CLOCK_TOLERANCE_S:
        return Finding("clock", Level.OK, f"within {CLOCK_TOLERANCE_S:.0f} s of the peer's")
    return Finding(
        "clock",
        Level.WARNING if abs(ahead_s) <= CLOCK_ERROR_MAX_S else Level.PROBLEM,
        f"{abs(ahead_s):,.0f} s {'ahead of' if ahead_s > 0 else 'behind'} the peer's",
        "switch on automatic time (`timedatectl set-ntp true`); if it is right, tell the owner",
    )


def _reach(is_dialable: bool | None, has_relay: bool) -> Finding:
    """Judges how others can reach this machine. `is_dialable` is None if that was not tested."""
    if is_dialable:
        return Finding("reach", Level.OK, "directly: the peer has dialed this machine")
    direct = "the peer cannot dial this machine"
    if is_dialable is None:
        direct = "the peer does not test direct connections, as within a private network"
    if has_relay:
        return Finding("reach", Level.OK, f"by relay; {direct}")
    if is_dialable is None:
        return Finding("reach", Level.SKIPPED, f"{direct}, and it does not relay")
    return Finding("reach", Level.WARNING, f"not at all: {direct}, and it does not relay", _FORWARD)


def _upload(upload: Upload, cap: float | None) -> Finding:
    limit = f"; the node's limit is {_rate(cap)}" if cap else ""
    if upload.bytes_per_s is None:
        if upload.is_spared:
            return Finding("upload", Level.SKIPPED, "no probe is sent through a free relay")
        if not upload.is_served:
            why = "this peer takes no probe; only one that follows a run does"
            return Finding("upload", Level.SKIPPED, why)
        if upload.is_cut_short:
            return Finding("upload", Level.SKIPPED, f"a probe would be too large{limit}")
        advice = "try again; if it stays so, stop other uploads on this link"
        return Finding("upload", Level.WARNING, f"the probe failed: {upload.failure}", advice)
    is_lower_bound = upload.is_cut_short or upload.bytes_per_s >= CAPACITY_MAX
    text = f"{'at least ' if is_lower_bound else ''}{_rate(upload.bytes_per_s)}{limit}"
    if upload.bytes_per_s < SLOW_BYTES_PER_S and not is_lower_bound:
        advice = "stop other uploads, or use a cable; a slow node may miss merges"
        return Finding("upload", Level.WARNING, text, advice)
    return Finding("upload", Level.OK, text)


def _rate(bytes_per_s: float) -> str:
    return f"{8e-6 * bytes_per_s:.3g} Mbit/s" if bytes_per_s < 1e8 else "800 Mbit/s or more"


def _from_node(target: Target) -> list[Finding]:
    """Returns the findings "reach" and "upload" from the status of the running node."""
    status = target.status
    if status is None or status["state"] in ("paused", "starting", "fetching"):
        state = f"is {status['state']}" if status else "does not answer"
        return skipped(_REACH_AND_UPLOAD, f"only the running node can tell, and it {state}")
    upload = Finding(
        "upload", Level.SKIPPED, "the node has not measured it, and a test would disturb the node"
    )
    capacity = status["traffic"].get("upload_capacity_bytes_per_s")
    if capacity:
        upload = _upload(Upload(bytes_per_s=capacity), target.upload_cap_bytes_per_s)
    return [_reach_of_node(status), upload]


def _reach_of_node(status: JsonObject) -> Finding:
    sentence = status["network"].get("reach")
    if sentence is None:
        if not status["network"]["connected"]:
            return Finding("reach", Level.SKIPPED, "the node's network process is restarting")
        return Finding("reach", Level.OK, "from this machine only: the node listens on loopback")
    reach = Reach.of(sentence)
    if reach is Reach.UNTESTED:
        return Finding("reach", Level.SKIPPED, sentence)
    if reach is Reach.OUTBOUND_ONLY:
        return Finding("reach", Level.WARNING, f"not at all: {sentence}", _FORWARD)
    how = {Reach.RELAYED: "by relay", Reach.TUNNELLED: "by tunnel"}.get(reach, "directly")
    return Finding("reach", Level.OK, f"{how}: {sentence}")


def _tunnel_of_node(status: JsonObject) -> list[Finding]:
    network = status["network"]
    paths = {p["peer"]: PeerPath(PathKind(p["kind"]), p["words"]) for p in network["paths"]}
    relayed = (each for each in status["findings"] if each["cause"] == Cause.RELAYED.value)
    why_not_direct = next((each["detail"] for each in relayed), None)
    return [_tunnel(network["tunnel"]), _paths(paths, why_not_direct)]


def _tunnel(state: str) -> Finding:
    if state.startswith(TUNNEL_FAILS):
        return Finding("tunnel", Level.WARNING, state, NO_TUNNEL_ADVICE)
    return Finding("tunnel", Level.OK, state)


def _paths(paths: Mapping[str, PeerPath], why_not_direct: str | None) -> Finding:
    """Counts the paths by kind, and warns if this machine is the likely cause of relayed ones.

    `why_not_direct` describes that cause, or is empty if there is none.
    """
    counts = Counter(path.kind for path in paths.values())
    details = tuple(f"peer {short_id(peer)}: {path.words}" for peer, path in paths.items())
    text = (
        f"{counts[PathKind.DIRECT]} direct, {counts[PathKind.RELAYED]} relayed, "
        f"{counts[PathKind.NONE]} without a path"
    )
    if counts[PathKind.RELAYED] and why_not_direct:
        return Finding("paths", Level.WARNING, f"{text}; {why_not_direct}", RELAYED_ADVICE, details)
    is_connected = counts[PathKind.DIRECT] or counts[PathKind.RELAYED]
    return Finding("paths", Level.OK if is_connected else Level.SKIPPED, text, details=details)
