"""Formats the reports of `doctor --device` and `doctor --connection-report`.

Both are anonymous enough to post in public.
"""

import getpass
import ipaddress
import os
import platform
import re
import socket
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import PackageNotFoundError, version

from p2pdiloco_bootstrap.membership.relay_urls import PUBLIC_RELAYS, server_of
from p2pdiloco_daemon.system.sensors import total_host_bytes
from p2pdiloco_daemon.workflows.doctor.finding import Finding, conclusion

TITLE = "p2pdiloco doctor --device"

_PACKAGES = ("p2pdiloco", "transformers", "peft", "bitsandbytes", "triton")
_PATH = re.compile(r"""(?<=["'])~?/[^"'\n]*(?=["'])|(?<![\w>.])~?/(?:[^/"':,\n]*/)*[^\s/"':,)]*""")
"""Matches a quoted path, or a path whose folders may have spaces. It errs on matching too much."""
_SOURCE = re.compile(r"\.(py|so|dylib|cpp|cu|cuh|h|mm)[.\d]*$")
_IDENTIFIERS = re.compile(
    r"[\w.+-]+@[\w-]+(\.[\w-]+)+"  # a mail address
    r"|\w+://[^\s\"']+"
    r"|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"  # a GPU's UUID
    r"|\b([0-9a-f]{2}:){5}[0-9a-f]{2}\b",
    re.IGNORECASE,
)
_MAYBE_ADDRESS = re.compile(
    r"(?<![\w.])\d+(\.\d+){3}(?!\w)|(?<![\w:])[0-9a-f]*:[0-9a-f]*:[0-9a-f:]*(?!\w)", re.IGNORECASE
)

CONNECTION_TITLE = "p2pdiloco doctor --connection-report"

CONNECTION_QUESTIONS = (
    "Please add, if you know it: the kind of line (cable, DSL, fibre, mobile, campus), the "
    "country, and the router's model."
)

_CONNECTION_CHECKS = ("tunnel", "paths", "reach", "upload")
_PEER = re.compile(r"\bpeer \w{8}\b|12D3KooW\w+")
_RELAY = re.compile(
    r"(?:(?<=meets others at )|(?<=relayed by ))(?!the )[^\s;]+"
    r"|(?:(?<=answers \()|(?<=set aside \())[^)]+"
)
"""Matches the names of relays in a finding, by the words that stand before them."""
_PUBLIC_SERVERS = frozenset(map(server_of, PUBLIC_RELAYS))


def report_text(findings: Sequence[Finding]) -> str:
    system = f"{platform.system()} {platform.mac_ver()[0]}".strip()
    machine = f"{platform.machine()}, {os.cpu_count()} cores, {total_host_bytes() / 1e9:.0f} GB"
    head = [
        TITLE,
        ", ".join(f"{name} {_installed_version(name)}" for name in _PACKAGES),
        f"Python {platform.python_version()} on {system}, {machine}",
    ]
    body = anonymous("\n".join(line for each in findings for line in each.lines()))
    return "\n".join([*head, "", body, "", conclusion(findings), ""])


def anonymous(text: str) -> str:
    """Removes folders, addresses, and the names of the user and the host from `text`.

    The path of a source file keeps the part that lies within its package.
    """
    text = _MAYBE_ADDRESS.sub(_without_address, _IDENTIFIERS.sub("<address>", text))
    own = dict.fromkeys([os.path.expanduser("~"), os.getcwd(), tempfile.gettempdir()], "/folder")
    folders = own | {each: "<python>" for each in sys.path if os.path.isabs(each)}
    # Known folders are replaced literally, since they may contain spaces.
    for folder in sorted(folders.keys() - {os.sep}, key=len, reverse=True):
        text = re.sub(rf"(?<![\w>.]){re.escape(folder)}(?![\w.-])", folders[folder], text)
    text = _PATH.sub(_without_folders, text)
    for name in sorted(_names(), key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", "<name>", text, flags=re.I)
    return text


def connection_report(findings: Sequence[Finding]) -> str:
    """Returns the findings on the connection, without addresses, ids or the name of the run."""
    versions = ", ".join(f"{name} {_installed_version(name)}" for name in ("p2pdiloco", "iroh"))
    # The advice is a finding's last line. Each gets a dummy one, so that it can be cut off.
    chosen = (replace(each, advice="-") for each in findings if each.check in _CONNECTION_CHECKS)
    lines = (line for finding in chosen for line in finding.lines()[:-1])
    body = _PEER.sub("peer", _RELAY.sub(_public_names_only, "\n".join(lines)))
    system = f"{platform.system()} on {platform.machine()}"
    return "\n".join(
        [
            CONNECTION_TITLE,
            f"{versions}, {system}",
            "",
            anonymous(body),
            "",
            CONNECTION_QUESTIONS,
            "",
        ]
    )


def _without_address(match: re.Match[str]) -> str:
    with suppress(ValueError):
        ipaddress.ip_address(match[0])
        return "<address>"
    return match[0]


def _without_folders(match: re.Match[str]) -> str:
    name = os.path.basename(match[0])
    return f"<path>/{name}" if _SOURCE.search(name) else "<path>"


def _names() -> set[str]:
    """Returns the names by which this machine and its user could be recognized."""
    host = socket.gethostname()
    names = {host, host.partition(".")[0], os.path.basename(os.path.expanduser("~"))}
    with suppress(KeyError, OSError):  # the user has no name
        names.add(getpass.getuser())
    return names - {""}


def _installed_version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "missing"


def _public_names_only(relays: re.Match[str]) -> str:
    """Keeps a matched list of relays if all are public, and otherwise hides it."""
    is_public = set(relays[0].split(", ")) <= _PUBLIC_SERVERS
    return relays[0] if is_public else "a private relay"
