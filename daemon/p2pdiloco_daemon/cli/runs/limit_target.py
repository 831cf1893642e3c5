"""Finds the peer that `limit` refers to: a node if there is one, and else a bootstrap peer."""

from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.runs.node_client import Target, find_target, in_directory
from p2pdiloco_daemon.storage.directories import limits_directory
from p2pdiloco_daemon.storage.local_runs import LocalPeer, Need, NoRunError, Purpose, choose_run
from p2pdiloco_daemon.storage.lock_probe import JOIN_FILE


def find_limited(
    port: int | None, directory: Path | None, wanted_run: str | None
) -> Target | LocalPeer:
    """Returns the node that has the limits, or a bootstrap peer that shares them with no node."""
    try:
        return find_target(port, directory, wanted_run)
    except UserError as error:
        peer = None
        if directory:
            peer = LocalPeer.read(directory)
        elif wanted_run or isinstance(error, NoRunError):
            peer = _lone_bootstrap_peer(wanted_run)
        if peer is None or peer.is_node or not peer.run_id:
            raise
    shared = limits_directory(peer.directory, peer.run_id)
    return in_directory(shared) if (shared / JOIN_FILE).exists() else peer


def _lone_bootstrap_peer(wanted_run: str | None) -> LocalPeer | None:
    with suppress(NoRunError):
        run = choose_run(wanted_run, Need.ANY, Purpose.CHANGE)
        if run.peer(Need.NODE) is None:
            run.announce()
            return run.peer(Need.BOOTSTRAP_PEER)
    return None
