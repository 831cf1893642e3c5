"""Tells whether `train` may leave a signed run behind, if the command names other inputs."""

from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_NAME, OwnerFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.files import read_json
from p2pdiloco_daemon.storage.layout import is_in_use
from p2pdiloco_daemon.storage.local_runs import run_of
from p2pdiloco_daemon.workflows.export.freshness import saved_progress
from p2pdiloco_daemon.workflows.train.export_note import ExportNote


def is_delivered(directory: Path) -> bool:
    """Returns whether `train` has exported the run's model, and the run was not extended since."""
    note = read_json(directory / EXPORTED_FILE, ExportNote)
    if not (note and note.is_done):
        return False
    run = run_of(directory)
    with suppress(UserError):  # The peer reports the damage in its directory when it starts.
        return any(saved_progress(peer, run).is_at_end for peer in run.peers)
    return False


def may_have_trained(directory: Path) -> bool:
    """Returns False only if this machine knows that nobody has trained in the run.

    Once any other member was admitted, it cannot know. That member may have passed the run on to
    further ones, and they may train while the owner is away.
    """
    signed = read_signed_spec(directory)
    if signed is None:
        return False
    run = run_of(directory)
    if is_in_use(directory) or any(saved_progress(peer, run).num_merges for peer in run.peers):
        return True
    known = read_members(directory) or MembersFile()
    members = [each for each in known.members if each.is_member and not each.is_relay]
    if any(each.invite_name != OWNER_NAME for each in members):
        return True
    waits = signed.spec.sync.wait_for > 1 and not OwnerFiles(directory, signed).orders().has_start
    return not waits and any(each.last_seen for each in members)
