"""The daemon's handshake with a script that connects to its socket.

After `Welcome`, both sides exchange `learner.messages`, beginning with the script's `Ready`.
"""

from dataclasses import dataclass
from pathlib import Path

from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import socket_directory

SOCKET_OWNER = "attach"
"""The name under which `control_sockets` keeps the socket."""
SOCKET_NAME = "p2pdiloco.sock"


@dataclass(frozen=True, slots=True)
class Waiting:
    """Tells the script that the node does not hold the model yet, and what it is doing."""

    reason: str


@dataclass(frozen=True, slots=True)
class Refused:
    """Tells the caller that its request is refused, and why."""

    reason: str


@dataclass(frozen=True, slots=True)
class Welcome:
    """Accepts the script. The file descriptor of the shared memory is sent with this message.

    By then, the run's spec and files are on disk.
    """

    version: str
    page_url: str


Greeting = Waiting | Refused | Welcome


def socket_path(directory: Path) -> Path:
    """Returns the socket at which the node in `directory` listens for a script."""
    return socket_directory(directory / SOCKET_OWNER) / f"{SOCKET_OWNER}-{SOCKET_NAME}"
