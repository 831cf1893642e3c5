"""Compares the models that a run's peers have saved, and finds the final one.

`export`, `eval`, `train` and `status` use this to choose among a run's peers on this machine.
"""

import shlex
from contextlib import suppress
from dataclasses import replace

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.member.saved_progress import SavedProgress, has_node_finished, read_progress
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import best_path, describe_best
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import read_history
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun, Need
from p2pdiloco_daemon.storage.node_directory import how_to_confirm, open_directory
from p2pdiloco_daemon.storage.order_file import load_orders
from p2pdiloco_daemon.storage.succession import earlier_folders, enter_staged_run, has_staged_run
from p2pdiloco_daemon.training.run_result import saved_result
from p2pdiloco_daemon.upgrade.old_spec import read_old_spec


def with_saved_models(local: LocalRun) -> LocalRun:
    """Returns the run with each peer at the folder that has its saved model.

    A peer that has changed to a successor, but has no model of it yet, is replaced by the folder of
    its earlier run. A change that a crash has interrupted is first completed on disk.
    """
    peers = []
    for peer in local.peers:
        if has_staged_run(peer.directory) and not peer.is_running:
            with lock_directory(peer.directory):
                enter_staged_run(peer.directory)
        earlier = earlier_folders(peer.directory)
        if earlier and not saved_progress(peer, local).has_model:
            peer = LocalPeer.read(earlier[-1], peer.started_at)
        peers.append(peer)
    return replace(local, peers=tuple(peers))


def saved_progress(peer: LocalPeer, run: LocalRun) -> SavedProgress:
    """Reads a peer's progress from its directory. Raises UserError if the directory is damaged.

    The run's end also takes into account the orders that the run's other peers here hold.
    """
    signed = signed_spec_of(peer)
    if signed is None:
        return SavedProgress(peer=peer)
    return read_progress(peer, signed.spec, _orders(signed, run), _has_finished(peer))


def signed_spec_of(peer: LocalPeer) -> SignedSpec | None:
    """Returns the spec of the peer's run, or None if it has not received that yet."""
    directory = peer.directory
    if not peer.is_node:
        return read_signed_spec(directory)
    return read_old_spec(directory) or open_directory(directory, None).spec()


def is_beaten(source: LocalPeer, run: LocalRun) -> bool:
    """Returns whether the run has ended with a model that is clearly worse than the peer's best."""
    beaten = read_history(source.directory).beaten
    if not (beaten and best_path(source.directory).exists()):
        return False
    last = saved_progress(source, run)
    # `beaten` identifies the worse model, by the last rollback that it follows and its merges.
    return last.is_at_end and beaten == (last.epoch, last.num_merges)


def result_merges(source: LocalPeer, run: LocalRun) -> int:
    """Returns the number of merges in the model that a plain export of the peer writes."""
    signed = signed_spec_of(source)
    result = saved_result(source.directory, signed) if signed else None
    if result:
        return result.num_merges
    best = describe_best(source.directory) if is_beaten(source, run) else None
    return sum(best.versions) if best else saved_progress(source, run).num_merges


def newest_peer(run: LocalRun) -> LocalPeer:
    """Returns the run's peer that has the newest model.

    Among equals the bootstrap peer wins, because it has averaged for longest and knows whom to
    credit.
    """
    if len(run.peers) == 1:
        return run.peers[0]
    newest = max(_readable(run), key=lambda saved: (_rank(saved), not saved.peer.is_node))
    return newest.peer


def why_not_final(source: LocalPeer, run: LocalRun) -> str | None:
    """Returns a warning unless `source` has the run's final model, in which case it returns None.

    The warning says how far the model is trained, and where a newer one is or may be.
    """
    own = saved_progress(source, run)
    best = max(_readable(run), key=_rank)
    # `[:3]` leaves out the seal and the merges, so only a later rollback outranks a final model.
    if own.is_final and _rank(best)[:3] <= _rank(own)[:3]:
        return None
    if _rank(best) > _rank(own):
        which = "the final one" if best.is_final else "a newer one"
        advice = f"export {which} with --from {shlex.quote(str(best.peer.directory))}"
    elif own.has_finished and not run.peer(Need.BOOTSTRAP_PEER):
        return (
            f"this may not be the final model of the run ({own.words}), because no other machine "
            f"has confirmed it. {how_to_confirm(source.directory, source.is_running)}"
        )
    else:
        bootstrap_peer = None if source.is_running else run.peer(Need.BOOTSTRAP_PEER)
        advice = _advice(bootstrap_peer or source, own.is_at_end)
    return f"this is not the final model of the run ({own.words}); {advice}"


def _advice(source: LocalPeer, is_at_end: bool) -> str:
    """Returns advice on how to obtain a newer model than the one that `source` has."""
    known = read_members(source.directory) or MembersFile()
    members = [each for each in known.members if each.peer != known.peer]
    may_add_merges = members if is_at_end else known.members  # The owner may be training.
    if source.is_running and (source.is_node or any(each.is_alive for each in may_add_merges)):
        return "the run continues, so export again once it is finished"
    if source.is_node:
        return "`p2pdiloco join` fetches what the others have learnt since, and resumes"
    fetch = "keep the bootstrap peer running" if source.is_running else "restart the bootstrap peer"
    doubt = "no member has confirmed it as the last. " if is_at_end else ""
    if not members:
        return f"{doubt}no other member has taken part yet"
    return (
        f"{doubt}its {plural(len(members), 'member')} may hold a newer one: {fetch}, and have one "
        "of them run `p2pdiloco join`"
    )


def _readable(run: LocalRun) -> list[SavedProgress]:
    """Returns the progress of each of the run's peers.

    A damaged directory counts as empty, so that it does not hide an intact one.
    """
    found = []
    for peer in run.peers:
        try:
            found.append(saved_progress(peer, run))
        except UserError:
            found.append(SavedProgress(peer=peer))
    return found


def _rank(saved: SavedProgress) -> tuple[bool, int, bool, bool, int]:
    """Returns a sort key that is greater for a model that is better to export.

    A later rollback (`epoch`), being final, and being the bootstrap peer's final model (sealed) all
    outrank the number of merges, because a node may have made its merges alone.
    """
    is_sealed = saved.is_final and not saved.peer.is_node
    return saved.has_model, saved.epoch, saved.is_final, is_sealed, saved.num_merges


def _has_finished(peer: LocalPeer) -> bool:
    """Returns whether the peer's files say that it has finished its part in the run."""
    if peer.is_node:
        return has_node_finished(peer.directory)
    return (read_members(peer.directory) or MembersFile()).is_confirmed


def _orders(signed: SignedSpec, run: LocalRun) -> OrderLog:
    """Returns the owner's orders: the bootstrap peer's log, or else the longest log of any peer."""
    bootstrap_peer = run.peer(Need.BOOTSTRAP_PEER)
    if bootstrap_peer:
        with suppress(UserError):  # The owner's commands report a damaged log.
            log = OwnerFiles(bootstrap_peer.directory, signed).orders()
            if log.orders:
                return log
    logs = (load_orders(peer.directory, signed) for peer in run.peers)
    return max(logs, key=lambda log: len(log.orders))
