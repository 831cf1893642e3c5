"""`p2pdiloco relay [INVITE]`: serves one run as a relay and meeting point, without a model."""

import argparse
import asyncio
from functools import partial
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.without_torch import leave_out_torch
from p2pdiloco_bootstrap.membership.relay_urls import require_valid_variable
from p2pdiloco_daemon.cli.options.directory import directory_path
from p2pdiloco_daemon.cli.options.network import (
    add_announce_option,
    add_tunnel_option,
    add_upnp_option,
)
from p2pdiloco_daemon.network.ports import (
    announced_addresses,
    host_without_port,
    port_number,
    require_free,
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
from p2pdiloco_daemon.system.signals import add_supervisor_option


def add_parser(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "relay",
        description="Serves one run as relay and meeting point, on a machine that others can "
        "dial, until you press Ctrl-C. It holds no model and no data, and does not load torch. "
        "With an INVITE it serves a run that has started. Without one it prints a ticket for the "
        "owner's `p2pdiloco bootstrap --relay`, or resumes the run that it served before. "
        "Without --listen, --port and --announce it keeps those of its last start.",
    )
    parser.add_argument(
        "invite",
        nargs="?",
        metavar="INVITE",
        help="the line starting with p2pdiloco: that the run's owner sent",
    )
    parser.add_argument(
        "--listen",
        type=host_without_port,
        metavar="HOST",
        help="IP address to be reached at (default: all of this machine's, IPv4 and IPv6)",
    )
    parser.add_argument(
        "--port",
        type=port_number,
        help="port for the members; open it to the outside, for TCP and UDP (default: "
        f"{RelaySettings().port})",
    )
    add_announce_option(parser)
    add_upnp_option(parser)
    add_tunnel_option(parser)
    parser.add_argument(
        "--forget", choices=["no-upnp"], metavar="no-upnp", help="ask the router for a port again"
    )
    parser.add_argument(
        "--dir",
        type=directory_path,
        help="directory of the relay: its key and its run (default: one under your data directory)",
    )
    add_supervisor_option(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    require_valid_variable()
    directory: Path = arguments.dir or relay_directory()
    configure_logging()
    with lock_relay_directory(directory):
        settings = _settings(arguments, directory)
        require_free(settings.listen, settings.port, "--port")
        remember_settings(directory, settings)
        if arguments.invite:
            join_run(directory, arguments.invite)
        leave_out_torch()
        from p2pdiloco_daemon.relay.app import run_relay  # imported late: it imports hivemind

        say = partial(print, flush=True)
        asyncio.run(run_relay(directory, settings, say, arguments.supervisor_fd))
    return 0


def _settings(arguments: argparse.Namespace, directory: Path) -> RelaySettings:
    """Combines the given settings with those of the relay's last start.

    The addresses, UPnP and the tunnel are remembered separately, so giving one resets no other.
    """
    given = _given_settings(arguments)
    try:
        last = remembered_settings(directory)
    except UserError:
        if given is None:
            raise
        last = RelaySettings()  # The given settings replace the damaged file.
    upnp = not arguments.no_upnp and (last.upnp or bool(arguments.forget))
    tunnel = arguments.tunnel or last.tunnel
    return (given or last).model_copy(update={"upnp": upnp, "tunnel": tunnel})


def _given_settings(arguments: argparse.Namespace) -> RelaySettings | None:
    """Returns the settings of `--listen`, `--port` and `--announce`, or None if none is given."""
    announced = announced_addresses(arguments.announce) or None
    named = {"listen": arguments.listen, "port": arguments.port, "announced": announced}
    given = {name: value for name, value in named.items() if value is not None}
    return RelaySettings.model_validate(given) if given else None
