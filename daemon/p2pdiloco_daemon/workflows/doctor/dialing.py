"""Resolves and dials each address of a run's bootstrap peers, without libp2p."""

import re
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import StrEnum
from functools import partial

from p2pdiloco_bootstrap.membership.invite import BOOTSTRAPS_MAX
from p2pdiloco_daemon.workflows.doctor.deadline import within

TIMEOUT_S = 8.0
"""The time limit for a name lookup, and for a connection. A node waits just as long."""
IPS_MAX = 4
"""The most IP addresses of one name that are tried, since each may take the whole timeout."""

_ADDRESS = re.compile(r"/(ip4|ip6|dns|dns4|dns6)/([^/]+)/tcp/([0-9]{1,5})(?:/.*)?/p2p/(\w+)")
_FAMILIES = {"4": socket.AF_INET, "6": socket.AF_INET6}


class Stage(StrEnum):
    """The stages of reaching a peer, in order."""

    ADDRESS = "address"
    LOOKUP = "name lookup"
    CONNECTION = "connection"
    HANDSHAKE = "handshake"


@dataclass(frozen=True, slots=True)
class Attempt:
    """The last stage that was tried for an address, and why it failed, if it did."""

    address: str
    stage: Stage
    failure: str | None = None
    is_refused: bool = False
    """Whether the machine answered, but nothing listens on that port."""

    @property
    def peer(self) -> str:
        return self.address.rpartition("/p2p/")[2]

    @property
    def transport(self) -> str:
        return self.address.rpartition("/p2p/")[0] or self.address

    @property
    def is_tunnelled(self) -> bool:
        return self.transport == "/tunnel"

    def words(self) -> str:
        """Describes the address, and the result of each stage that was tried."""
        stages = [Stage.CONNECTION, Stage.HANDSHAKE]
        if self.address.startswith("/dns"):
            stages.insert(0, Stage.LOOKUP)
        passed = stages[: stages.index(self.stage)] if self.stage in stages else []
        results = [f"{each} ok" for each in passed]
        results.append(
            f"{self.stage} failed: {self.failure}" if self.failure else f"{self.stage} ok"
        )
        return f"{self.transport[:120]}: {', '.join(results)}"


def dial_all(addresses: Sequence[str]) -> tuple[Attempt, ...]:
    """Tries a TCP connection to all addresses at once. This blocks."""
    with ThreadPoolExecutor(BOOTSTRAPS_MAX) as threads:
        return tuple(threads.map(_dial, addresses[:BOOTSTRAPS_MAX]))


def _dial(address: str) -> Attempt:
    """Tries one address. For a relayed address, it tries only the relay."""
    parts = _ADDRESS.fullmatch(address)
    if not parts or int(parts[3]) >= 1 << 16:
        return Attempt(address, Stage.ADDRESS, "this is not the TCP address of a peer")
    family = _FAMILIES.get(parts[1][-1], socket.AF_UNSPEC)
    look_up = partial(socket.getaddrinfo, parts[2], int(parts[3]), family, socket.SOCK_STREAM)
    try:
        found = within(TIMEOUT_S, look_up)
    except (OSError, ValueError) as error:
        return Attempt(address, Stage.LOOKUP, _reason(error))
    first_error: OSError | None = None
    for family, kind, _, _, target in found[:IPS_MAX]:
        try:
            with socket.socket(family, kind) as connection:
                connection.settimeout(TIMEOUT_S)
                connection.connect(target)
            return Attempt(address, Stage.CONNECTION)
        except OSError as error:
            first_error = first_error or error
    failure = _reason(first_error) if first_error else None
    return Attempt(
        address, Stage.CONNECTION, failure, isinstance(first_error, ConnectionRefusedError)
    )


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {TIMEOUT_S:.0f} s"
    return str(getattr(error, "strerror", None) or error).lower()
