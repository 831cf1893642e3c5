"""Validates and filters the names of the relays at which a run's tunnels meet.

A name is the URL of an iroh relay, or `OWN_RELAYS`. Names come only from the owner's command line
and from signed invites, so a peer can never make a node contact another server.
"""

import ipaddress
import os
import re
from collections.abc import Iterable, Sequence
from typing import Literal

from p2pdiloco.errors import UserError

PUBLIC_RELAYS = (
    "https://aps1-1.relay.n0.iroh.link./",
    "https://euc1-1.relay.n0.iroh.link./",
    "https://use1-1.relay.n0.iroh.link./",
    "https://usw1-1.relay.n0.iroh.link./",
)
"""The free relays of iroh's makers. A test compares this list with that of the pinned release."""

OWN_RELAYS = "own"
"""The name for the run's dedicated relays, or for its bootstrap peer if it has none."""

NO_RELAYS = "none"

RELAYS_VARIABLE = "P2PDILOCO_RELAYS"
"""The environment variable that replaces the public relays by other URLs, or by `NO_RELAYS`."""

RELAY_NAMES_MAX = 8
"""The most relays that a run may name. A peer is dialed at all of them at once."""

TunnelUse = Literal["auto", "on", "off"]
"""The values of `--tunnel`."""

_URL = re.compile(
    r"(?P<server>https?://(?P<host>[a-z0-9.-]{1,128}|\[[0-9a-f:]{2,39}\])"
    r"(?::(?P<port>[0-9]{1,5}))?)/?"
    r"(?P<mirror>#[1-9a-z]{52})?",
    re.IGNORECASE | re.ASCII,
)


def relay_url(text: str) -> str:
    """Returns the URL in the form that invites carry. Raises UserError if it is malformed.

    A relay without a certificate cannot tell a node its outer address. Its URL may end in `#PEER`,
    which names a tunnel that does so, on the UDP port of the same number.

    Every spelling of a public relay becomes the one in `PUBLIC_RELAYS`, so that its rules apply.
    """
    parts = _URL.fullmatch(text.strip())
    if parts is None or not 0 < int(parts["port"] or 1) < 1 << 16:
        raise UserError(
            "expected the URL of an iroh relay, such as https://relay.example.org, "
            f"got {text[:80]!r}"
        )
    public_url = f"https://{parts['host'].lower().removesuffix('.')}./"
    if public_url in PUBLIC_RELAYS:
        return public_url
    return f"{parts['server'].lower()}/{parts['mirror'] or ''}"


def default_relays() -> tuple[str, ...]:
    """Returns the public relays, or those that `RELAYS_VARIABLE` puts in their place."""
    words = os.environ.get(RELAYS_VARIABLE, "").replace(",", " ").split()
    if not words:
        return PUBLIC_RELAYS
    if words == [NO_RELAYS]:
        return ()
    try:
        return tuple(dict.fromkeys(map(relay_url, words)))
    except UserError as error:
        raise UserError(
            f"{RELAYS_VARIABLE}: {error}; set it to URLs separated by commas, or to {NO_RELAYS}"
        ) from error


def require_valid_variable() -> None:
    """Raises UserError if `RELAYS_VARIABLE` is malformed."""
    default_relays()


def is_free_relay(relay: str) -> bool:
    """Whether the relay is on the default list, where we are guests and must keep traffic low."""
    return relay in default_relays()


def allowed_relays(named: Iterable[str]) -> tuple[str, ...]:
    """Returns the named relays, without the public ones that `RELAYS_VARIABLE` has ruled out."""
    ruled_out = set(PUBLIC_RELAYS) - set(default_relays())
    return tuple(name for name in named if name not in ruled_out)


def why_no_tunnel(named: Sequence[str], use: TunnelUse, listen_host: str, upnp: bool) -> str | None:
    """Returns why a host of a run with the `named` relays starts no tunnel, or None if it does."""
    if not named:
        return "the run names no relays"
    if not allowed_relays(named):
        return f"{RELAYS_VARIABLE} rules out the run's relays"
    if use != "auto":
        return "it is turned off by --tunnel off" if use == "off" else None
    if ipaddress.ip_address(listen_host).is_loopback:
        return "this node listens on loopback; --tunnel on overrules that"
    if not upnp:
        return "a tunnel asks the router for a port, despite --no-upnp; --tunnel on accepts that"
    return None


def known_relay_names(listed: object) -> tuple[str, ...]:
    """Returns the valid names in a stored list. A later release may know other kinds of names."""
    if not isinstance(listed, list):
        return ()
    names = []
    for name in listed[:RELAY_NAMES_MAX]:
        try:
            names.append(name if name == OWN_RELAYS else relay_url(str(name)))
        except UserError:
            continue
    return tuple(dict.fromkeys(names))


def is_url(relay: str) -> bool:
    """Whether a relay's name is a URL, as opposed to `OWN_RELAYS` or a peer id."""
    return relay.startswith(("http://", "https://"))


def server_of(url: str) -> str:
    """Returns the host and port of a relay's URL, which is how messages name the relay."""
    return url.split("/")[2].removesuffix(".")
