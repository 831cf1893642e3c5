"""Chooses the relays at which a run's tunnels meet, and explains the choice to the owner."""

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.relay_urls import (
    NO_RELAYS,
    OWN_RELAYS,
    PUBLIC_RELAYS,
    RELAY_NAMES_MAX,
    RELAYS_VARIABLE,
    default_relays,
    is_url,
    relay_url,
    server_of,
)

PUBLIC = "public"
"""The value of `--meet-at` that stands for the default list of relays."""


@dataclass(frozen=True, slots=True)
class RelayChoice:
    """The relays that were chosen for a run, or the reason why there are none."""

    names: tuple[str, ...] = ()
    """The relays that the invites name; see `relay_urls`."""
    why_none: str | None = None
    """Why there are no relays. It is None if the owner has asked for none, or needs none."""

    def notice(self) -> str | None:
        """Returns the line that is printed below the invite."""
        urls = [name for name in self.names if is_url(name)]
        if not self.names:
            return self.why_none
        if not urls:
            return "members meet at the run's own machines, and contact no third party"
        where = " or ".join(map(server_of, urls))
        if set(urls) == set(PUBLIC_RELAYS):
            where = "iroh's public relays"
        return (
            f"members meet at {where}; a relay sees addresses and volumes, but no content "
            "(to change that: --meet-at URL, own or none)"
        )


def meeting_place(text: str) -> str:
    """Validates and returns one value of `--meet-at`. Raises UserError if it is invalid."""
    return text if text in (PUBLIC, OWN_RELAYS, NO_RELAYS) else relay_url(text)


def choose_relays(
    asked: Sequence[str], *, listen_host: str, upnp: bool, has_tickets: bool
) -> RelayChoice:
    """Returns the relays that the owner has `asked` for with `--meet-at`, or else the default.

    `has_tickets` says that the run has dedicated relays.
    """
    if asked:
        return RelayChoice(named_relays(asked))
    if not default_relays() or ipaddress.ip_address(listen_host).is_loopback:
        return RelayChoice()
    if not upnp:
        return RelayChoice(
            why_none="--no-upnp turns the tunnel off, because iroh always asks the router for a "
            "port; `--meet-at public` turns it on"
        )
    return RelayChoice((OWN_RELAYS,) if has_tickets else default_relays()[:RELAY_NAMES_MAX])


def named_relays(asked: Sequence[str]) -> tuple[str, ...]:
    """Expands the values of `--meet-at` to relay names. Raises UserError if they are invalid."""
    if NO_RELAYS in asked:
        if set(asked) != {NO_RELAYS}:
            raise UserError(f"--meet-at {NO_RELAYS} contradicts the other places; leave one out")
        return ()
    if PUBLIC in asked and not default_relays():
        raise UserError(
            f"--meet-at {PUBLIC} asks for the relays that {RELAYS_VARIABLE}={NO_RELAYS} forbids; "
            "unset that variable, or name another place"
        )
    lists = (default_relays() if place == PUBLIC else (place,) for place in asked)
    names = tuple(dict.fromkeys(name for listed in lists for name in listed))
    if len(names) > RELAY_NAMES_MAX:
        raise UserError(
            f"an invite has room for {RELAY_NAMES_MAX} relays, got {len(names)}; --meet-at fewer"
        )
    return names
