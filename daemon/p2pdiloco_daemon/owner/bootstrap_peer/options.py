"""The options of the bootstrap peer, which `bootstrap` and `train` share.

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
from p2pdiloco.limits.settings import BOOTSTRAP_PEER_NAMES
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.network.ports import port_number
from p2pdiloco_daemon.options.flags import Flag
from p2pdiloco_daemon.options.numbers import count_of
from p2pdiloco_daemon.options.peer_options import PeerOptions, Remembered
from p2pdiloco_daemon.options.shared import (
    ANNOUNCE,
    LISTEN_HOST,
    NETWORK,
    NO_UPNP,
    directory_path,
    limit_flags,
)
from p2pdiloco_daemon.owner.bootstrap_peer.relay_choice import meeting_place
lazy from p2pdiloco.spec import WAIT_FOR_MAX

PORT = 8600
"""The bootstrap peer's default port. It is fixed, so that there is one number to forward."""

PAGE_PORT = 8699
"""The default port of its status page. Nodes take 8700, and a demo's nodes count up from there."""

_PEER = "the bootstrap peer"


def _meeting_place(text: str) -> str:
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

    dir: Annotated[
        Path | None,
        Flag(
            "where the peer keeps its key, weights and data",
            parse=directory_path,
            default_help="one per run under your data directory",
            section=_PEER,
        ),
    ] = None
    wait_for: Annotated[
        int | None,
        Flag(
            "hold the first step until N machines are ready; yours counts if it trains, and "
            "`p2pdiloco start` starts without the missing ones",
            parse=lambda text: count_of("members", WAIT_FOR_MAX)(text),  # The help needs no spec.
            metavar="N",
            default_help="each starts when it is ready",
            section=_PEER,
        ),
    ] = None
    continue_from: Annotated[
        Path | None,
        Flag(
            "after an update of p2pdiloco: go on from the model of a member who was ahead, whose "
            "`join` has named this folder",
            parse=directory_path,
            metavar="FOLDER",
            section=_PEER,
        ),
    ] = None

    listen: Annotated[str, LISTEN_HOST, Remembered(str, saves_default=True)] = "0.0.0.0"
    port: Annotated[
        int,
        Flag(
            "the port for the other nodes; it serves TCP and UDP, and need not be open to the "
            "outside if they meet at a relay",
            parse=port_number,
            default_help=f"{PORT}, or the next that is free",
            section=NETWORK,
        ),
        Remembered(saves_default=True),
    ] = PORT
    announce: Annotated[tuple[str, ...], ANNOUNCE, Remembered()] = ()
    relay: Annotated[
        tuple[str, ...],
        Flag(
            "be reached through a machine that runs `p2pdiloco relay`; it prints the ticket. This "
            "is for when nobody can dial this machine, and may be repeated",
            metavar="TICKET",
            section=NETWORK,
        ),
        Remembered(),
    ] = ()
    no_upnp: Annotated[bool, NO_UPNP, Remembered()] = False
    meet_at: Annotated[
        tuple[str, ...],
        Flag(
            "where members behind home routers find each other, before they connect directly: "
            f"public (iroh's free relays, or those in {RELAYS_VARIABLE}), own (the run's "
            "`p2pdiloco relay`, or else this machine's open port), the URL of an iroh relay, or "
            "none; may be repeated, and is remembered",
            parse=_meeting_place,
            metavar="PLACE",
            default_help="public, or own with --relay; none on loopback, and with --no-upnp",
            section=NETWORK,
        ),
        Remembered(),
    ] = ()

    status_port: Annotated[
        int | None,
        Flag(
            "the port of the status page, on this machine only",
            parse=port_number,
            metavar="PORT",
            default_help=f"{PAGE_PORT}, or else a free one",
            section=_PEER,
        ),
        Remembered(),
    ] = None
    no_evaluate: Annotated[
        bool,
        Flag("do not evaluate the merged models; no best model is kept then", section=_PEER),
        Remembered(),
    ] = False
    no_follow: Annotated[
        bool,
        Flag(
            "for a small machine or link: keep no merged model, and have no status page",
            section=_PEER,
        ),
        Remembered(),
    ] = False
    patience: Annotated[
        int | None,
        Flag(
            "end the run after N evaluations without a new best; evaluations count only if they "
            "are at least 5% of the run apart and have enough examples to rule out a gain, so that "
            "noise cannot end it. The end is final",
            parse=count_of("evaluations"),
            metavar="N",
            default_help="train to the end",
            section=_PEER,
        ),
        Remembered(),
    ] = None

    limits: Annotated[Mapping[str, str], limit_flags(BOOTSTRAP_PEER_NAMES)] = field(
        default_factory=dict
    )
    """The text of each limit that is given, by the limit's name."""
    outlast: Annotated[bool, Flag(None)] = False
    """A training script that starts its own run gives this beside `--supervisor-fd`. The peer then
    outlasts that script, for as long as the run has members."""
