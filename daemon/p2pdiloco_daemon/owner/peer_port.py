"""Chooses a bootstrap peer's port, so that several runs can be served from one machine."""

import sys
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_daemon.network.ports import PORT_MAX, require_free
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_INVITE

PORTS_TRIED = 20
"""How many consecutive ports are tried, and so how many bootstrap peers can share a machine.

Counted from the default port, they all stay below the ports of the status pages.
"""


def free_port(host: str, port: int, directory: Path) -> int:
    """Returns `port` if it is free, or else the next free one.

    Once others have joined the run, a taken port raises UserError instead, because they know the
    bootstrap peer by that port.
    """
    known = read_members(directory)
    members = known.members if known else ()
    have_others_joined = any(m.is_member and m.invite_name != OWNER_INVITE for m in members)
    if not have_others_joined:
        for other in range(port, min(port + PORTS_TRIED, PORT_MAX + 1)):
            with suppress(OSError):
                probe_port(host, other)
                if other != port:
                    earlier = "; earlier invites to it no longer work" if known else ""
                    print(
                        f"port {port} is taken, so this run takes {other}{earlier}", file=sys.stderr
                    )
                return other
    try:
        require_free(host, port, "--port")
    except UserError as error:
        raise UserError(f"{error} (members then need a new invite)" if known else error) from error
    return port
