"""The flags that say how a peer is reached: its addresses, UPnP, relays and its tunnel."""

import argparse
from typing import get_args

from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE, TunnelUse
from p2pdiloco_daemon.network.ports import announcement
from p2pdiloco_daemon.owner.bootstrap_peer.options import meet_at_value


def add_announce_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--announce",
        type=announcement,
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="where others reach this machine, if it is rented or behind a forwarded port: an IP "
        "address or a DNS name, and the outer port; may be repeated (default: the addresses of its "
        "interfaces, and those that the router or a peer tells)",
    )


def add_upnp_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--no-upnp",
        action="store_true",
        help="do not ask the router to open a port, by UPnP or NAT-PMP; is remembered",
    )


def add_meeting_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--meet-at",
        type=meet_at_value,
        action="append",
        default=[],
        metavar="PLACE",
        help="where members behind home routers find each other, before they connect directly: "
        f"public (iroh's free relays, or those in {RELAYS_VARIABLE}), own (the run's `p2pdiloco "
        "relay`, or else this machine's open port), the URL of an iroh relay, or none; may be "
        "repeated, and is remembered (default: public, or own with --relay; none on loopback, and "
        "with --no-upnp)",
    )


def add_tunnel_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--tunnel",
        choices=get_args(TunnelUse),
        help="whether to connect through the relays that the invite names; a tunnel always asks "
        "the router for a port (default: auto, which is off on loopback and with --no-upnp)",
    )
