"""`p2pdiloco relay [INVITE]`: serves one run as a relay and meeting point, without a model."""

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.without_torch import leave_out_torch
from p2pdiloco_bootstrap.membership.relay_urls import TunnelUse, require_valid_variable
from p2pdiloco_daemon.network.ports import (
    announced_addresses,
    port_number,
    require_free,
)
from p2pdiloco_daemon.options.flags import Flag, Operand
from p2pdiloco_daemon.options.shared import (
    ANNOUNCE,
    LISTEN_HOST,
    NETWORK,
    NO_UPNP,
    TUNNEL,
    SupervisedOptions,
    directory_path,
)
from p2pdiloco_daemon.relay.directory import (
    RelaySettings,
    join_run,
    lock_relay_directory,
    remember_settings,
    remembered_settings,
)
from p2pdiloco_daemon.storage.directories import relay_directory
from p2pdiloco_daemon.system.log import configure_logging


@dataclass(frozen=True, kw_only=True)
class RelayOptions(SupervisedOptions):
    """A flag that is None was not given, and so leaves the setting of the last start."""

    USUAL = "INVITE --port --announce --no-upnp --dir"

    invite: Annotated[
        str | None,
        Operand("the run to serve", nargs="?", default_help="print a ticket for its owner"),
    ] = None
    dir: Annotated[
        Path | None,
        Flag(
            "where the relay keeps its key and its run",
            parse=directory_path,
            default_help="one under your data directory",
        ),
    ] = None
    forget: Annotated[Literal["no-upnp"] | None, Flag("ask the router for a port again")] = None
    listen: Annotated[str | None, LISTEN_HOST] = None
    port: Annotated[
        int | None,
        Flag(
            "the port for the members; open it to the outside, for TCP and UDP",
            parse=port_number,
            default_help=str(RelaySettings().port),
            section=NETWORK,
        ),
    ] = None
    announce: Annotated[tuple[str, ...], ANNOUNCE] = ()
    no_upnp: Annotated[bool, NO_UPNP] = False
    tunnel: Annotated[TunnelUse | None, TUNNEL] = None


def run(options: RelayOptions) -> int:
    """Serves one run as relay and meeting point, on a machine that others can dial, until Ctrl-C.

    It holds no model and no data, and does not load torch. With an INVITE it serves a run that has
    started. Without one it prints a ticket for the owner's `p2pdiloco bootstrap --relay`, or
    resumes the run that it served before. Without --listen, --port and --announce it keeps those of
    its last start.

    Example: p2pdiloco relay --announce relay.example.org:8601
    """
    require_valid_variable()
    directory = options.dir or relay_directory()
    configure_logging()
    with lock_relay_directory(directory):
        settings = _settings(options, directory)
        require_free(settings.listen, settings.port, "--port")
        remember_settings(directory, settings)
        if options.invite:
            join_run(directory, options.invite)
        leave_out_torch()
        from p2pdiloco_daemon.relay.app import run_relay  # imported late: it imports hivemind

        say = partial(print, flush=True)
        asyncio.run(run_relay(directory, settings, say, options.supervisor_fd))
    return 0


def _settings(options: RelayOptions, directory: Path) -> RelaySettings:
    """Combines the given settings with those of the relay's last start.

    The addresses, UPnP and the tunnel are remembered separately, so giving one resets no other.
    """
    given = _given_settings(options)
    try:
        last = remembered_settings(directory)
    except UserError:
        if given is None:
            raise
        last = RelaySettings()  # The given settings replace the damaged file.
    upnp = not options.no_upnp and (last.upnp or bool(options.forget))
    tunnel = options.tunnel or last.tunnel
    return (given or last).model_copy(update={"upnp": upnp, "tunnel": tunnel})


def _given_settings(options: RelayOptions) -> RelaySettings | None:
    """Returns the settings of `--listen`, `--port` and `--announce`, or None if none is given."""
    announced = announced_addresses(options.announce) or None
    named = {"listen": options.listen, "port": options.port, "announced": announced}
    given = {name: value for name, value in named.items() if value is not None}
    return RelaySettings.model_validate(given) if given else None
