"""Checks for settings of WSL and macOS that cut a node off from its local network."""

import platform
from collections.abc import Iterator

from p2pdiloco_daemon.service.job import ROLES
from p2pdiloco_daemon.service.launchd import Launchd
from p2pdiloco_daemon.system import wsl
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level

LOCAL_NETWORK_PRIVACY_MACOS = 15
"""From this macOS release on, LAN access is granted by a program's UUID (Apple's TN3179)."""

_BEHIND_NAT = Finding(
    "system",
    Level.WARNING,
    "WSL is behind a NAT of its own: a node does not see a VPN of Windows, and cannot be dialed",
    "a member works through a relay; to be dialed, run the VPN inside WSL, or on Windows 11 set "
    "`networkingMode=mirrored` under `[wsl2]` in %UserProfile%\\.wslconfig, run `wsl --shutdown`, "
    "and open the port with New-NetFirewallHyperVRule",
)
_UNDER_LAUNCHD = Finding(
    "system",
    Level.WARNING,
    "macOS may keep the service from the LAN, because its network process p2pd has no LC_UUID",
    "if the service finds no peers there, `p2pdiloco service remove` it and use Terminal",
)


def system_findings() -> Iterator[Finding]:
    """Yields a warning for each such setting, and nothing if all is well."""
    if wsl.is_wsl() and wsl.ask("wslinfo", "--networking-mode") == "nat":
        yield _BEHIND_NAT
    macos = int(platform.mac_ver()[0].partition(".")[0] or 0)
    if macos >= LOCAL_NETWORK_PRIVACY_MACOS and any(Launchd(r).path.exists() for r in ROLES):
        yield _UNDER_LAUNCHD
