"""Judges the tunnel and the path to each peer, in a run that names relays."""

from collections import Counter
from collections.abc import Mapping

from p2pdiloco.display import short_id
from p2pdiloco_bootstrap.libp2p.nat.reach import RELAYED_ADVICE, TUNNEL_FAILS, PathKind, PeerPath
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level
from p2pdiloco_daemon.workflows.doctor.target import Target
from p2pdiloco_daemon.workflows.doctor.visit_report import VisitReport

NO_TUNNEL_ADVICE = (
    "check this machine's connection, and that its firewall lets HTTPS out; without a tunnel, a "
    "run needs a VPN or an open port (docs/how-to/connecting.md)"
)


def tunnel_findings(target: Target, report: VisitReport, why_untried: str | None) -> list[Finding]:
    """Returns the findings "tunnel" and "paths", from a running node or else from the visit."""
    if target.run is None or not target.run.relays:
        return []
    if target.status and target.status["network"].get("tunnel"):
        return _from_node(target.status)
    if report.tunnel is None:
        why = why_untried or "the visit did not get that far"
        return [Finding("tunnel", Level.SKIPPED, why)]
    result = report.tunnel
    outer_address = "known" if result.has_outer_address else "not known"
    state = f"{result.state}; this machine's outer address is {outer_address}"
    return [_tunnel(state), _paths(result.paths, result.why_not_direct)]


def _from_node(status: JsonObject) -> list[Finding]:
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
