"""The options of `bootstrap`. Their flags and help texts are in `cli/bootstrap.py`.

Two kinds of relay appear here. `--relay` takes the ticket of a machine that runs `p2pdiloco relay`,
through which this peer is dialed. `--meet-at` chooses the relays where members find each other to
open their tunnels. `BootstrapPeerOptions` has the first kind in `relays`, and the second in
`meeting`.
"""

import argparse
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, ClassVar

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.network.ports import announcement, port_number
from p2pdiloco_daemon.owner.bootstrap_peer.relay_choice import meeting_place
from p2pdiloco_daemon.storage.peer_options import PeerOptions, Remembered
from p2pdiloco_daemon.system.number_arguments import count_of

PORT = 8600
"""The bootstrap peer's default port. It is fixed, so that there is one number to forward."""

PAGE_PORT = 8699
"""The default port of its status page. Nodes take 8700, and a demo's nodes count up from there."""


def meet_at_value(text: str) -> str:
    try:
        return meeting_place(text)
    except UserError:
        raise argparse.ArgumentTypeError(
            "expected public, own, none, or the URL of an iroh relay such as "
            f"https://relay.example.org, got {text[:80]!r}"
        ) from None


@dataclass(frozen=True, kw_only=True)
class BootstrapOptions(PeerOptions):
    """What `bootstrap` is asked to do. It becomes part of `BootstrapPeerOptions`."""

    IS_NODE: ClassVar[bool] = False

    listen: Annotated[str, Remembered(saves_default=True)] = "0.0.0.0"
    port: Annotated[int, Remembered(port_number, saves_default=True)] = PORT
    announce: Annotated[tuple[str, ...], Remembered(announcement)] = ()
    relay: Annotated[tuple[str, ...], Remembered()] = ()
    status_port: Annotated[int | None, Remembered(port_number)] = None
    no_evaluate: Annotated[bool, Remembered()] = False
    no_follow: Annotated[bool, Remembered()] = False
    no_upnp: Annotated[bool, Remembered()] = False
    patience: Annotated[int | None, Remembered(count_of("evaluations"))] = None
    meet_at: Annotated[tuple[str, ...], Remembered(meet_at_value)] = ()

    limits: Mapping[str, str] = field(default_factory=dict)
    """The text of each limit that is given, by the limit's name."""
    wait_for: int | None = None
    continue_from: Path | None = None
    outlast: bool = False
