"""Formats the report of `doctor --connection-report`, which is anonymous enough to post."""

import platform
import re
from collections.abc import Sequence
from dataclasses import replace

from p2pdiloco_bootstrap.membership.relay_urls import PUBLIC_RELAYS, server_of
from p2pdiloco_daemon.workflows.doctor.device_report import anonymous, installed_version
from p2pdiloco_daemon.workflows.doctor.finding import Finding

TITLE = "p2pdiloco doctor --connection-report"

QUESTIONS = (
    "Please add, if you know it: the kind of line (cable, DSL, fibre, mobile, campus), the "
    "country, and the router's model."
)

_CHECKS = ("tunnel", "paths", "reach", "upload")
_PEER = re.compile(r"\bpeer \w{8}\b|12D3KooW\w+")
_RELAY = re.compile(
    r"(?:(?<=meets others at )|(?<=relayed by ))(?!the )[^\s;]+"
    r"|(?:(?<=answers \()|(?<=set aside \())[^)]+"
)
_PUBLIC_SERVERS = frozenset(map(server_of, PUBLIC_RELAYS))


def connection_report(findings: Sequence[Finding]) -> str:
    """Returns the findings on the connection, without addresses, ids or the name of the run."""
    versions = ", ".join(f"{name} {installed_version(name)}" for name in ("p2pdiloco", "iroh"))
    chosen = (replace(each, advice="-") for each in findings if each.check in _CHECKS)
    lines = (line for finding in chosen for line in finding.lines()[:-1])
    body = _PEER.sub("peer", _RELAY.sub(_public_names_only, "\n".join(lines)))
    system = f"{platform.system()} on {platform.machine()}"
    return "\n".join([TITLE, f"{versions}, {system}", "", anonymous(body), "", QUESTIONS, ""])


def _public_names_only(relays: re.Match[str]) -> str:
    """Keeps a matched list of relays if all are public, and otherwise hides it."""
    is_public = set(relays[0].split(", ")) <= _PUBLIC_SERVERS
    return relays[0] if is_public else "a private relay"
