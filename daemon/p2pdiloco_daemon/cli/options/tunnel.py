"""The options that choose a run's relays, and that turn a machine's tunnel on or off."""

import argparse
from typing import get_args

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE, TunnelUse
from p2pdiloco_daemon.bootstrap_peer.relay_choice import meeting_place
from p2pdiloco_daemon.cli.options.kept_options import Typed


def add_meeting_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--meet-at",
        type=_meeting_place,
        action="append",
        default=[],
        metavar="PLACE",
        help="where members behind home routers find each other, before they connect directly: "
        f"public (iroh's free relays, or those in {RELAYS_VARIABLE}), own (the run's `p2pdiloco "
        "relay`, or else this machine's open port), the URL of an iroh relay, or none; may be "
        "repeated, and is remembered (default: public, or own with --relay; none on loopback, with "
        "--no-upnp, and for a run of an earlier release)",
    )


def add_tunnel_option(parser: argparse._ActionsContainer, default: str | None = "auto") -> None:
    parser.add_argument(
        "--tunnel",
        action=Typed,
        choices=get_args(TunnelUse),
        default=default,
        help="whether to connect through the relays that the invite names; a tunnel always asks "
        "the router for a port (default: auto, which is off on loopback and with --no-upnp)",
    )


def _meeting_place(text: str) -> str:
    try:
        return meeting_place(text)
    except UserError:
        raise argparse.ArgumentTypeError(
            "expected public, own, none, or the URL of an iroh relay such as "
            f"https://relay.example.org, got {text[:80]!r}"
        ) from None
