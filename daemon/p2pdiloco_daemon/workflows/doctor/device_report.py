"""Formats the report of `doctor --device`, which is anonymous enough to post in public."""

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
from importlib.metadata import PackageNotFoundError, version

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


def report_text(findings: Sequence[Finding]) -> str:
    system = f"{platform.system()} {platform.mac_ver()[0]}".strip()
    machine = f"{platform.machine()}, {os.cpu_count()} cores, {total_host_bytes() / 1e9:.0f} GB"
    head = [
        TITLE,
        ", ".join(f"{name} {installed_version(name)}" for name in _PACKAGES),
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


def installed_version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "missing"
