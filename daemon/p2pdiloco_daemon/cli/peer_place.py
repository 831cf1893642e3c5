"""Chooses a first peer's directory and port, so that two runs never get the same."""

import sys
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_daemon.cli.directories import bootstrap_directory
from p2pdiloco_daemon.cli.ports import PORT_MAX, require_free
from p2pdiloco_daemon.first_peer.members_file import read_members
from p2pdiloco_daemon.first_peer.owner_files import ID_CHARS, OWNER_INVITE
from p2pdiloco_daemon.preflight.signing import read_signed_spec

PORTS_TRIED = 20
"""So many first peers run on one machine at once, all below the ports of the status pages."""


def first_peer_directory(name: str, owner: str) -> Path:
    """Returns the default directory of the run of that name and public key. Many runs are called
    "run", so only the first of them gets the plain name."""
    plain, own = bootstrap_directory(name), bootstrap_directory(f"{name}-{owner[:ID_CHARS]}")
    if own.exists():
        return own
    started = read_signed_spec(plain) if plain.is_dir() else None
    return own if started and started.owner != owner else plain


def free_port(host: str, port: int, directory: Path) -> int:
    """Returns `port`, or if that is taken one of the next. Raises UserError instead if others have
    joined the run, since they know the first peer by its port."""
    known = read_members(directory)
    if not (known and any(m.is_member and m.invite_name != OWNER_INVITE for m in known.members)):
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
