"""Reads how far a peer's saved model is trained, and whether it is the run's final model.

`export`, `train` and `status` use this to choose among a run's peers on this machine.
"""

import json
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import floor
from pathlib import Path
from typing import Any

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.finality import is_saved_model_final
from p2pdiloco.protocol.orders import OrderLog
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.bootstrap_peer.members_file import MembersFile, read_members
from p2pdiloco_daemon.bootstrap_peer.owner_files import OwnerFiles
from p2pdiloco_daemon.cli.runs.local_runs import DAMAGE, LocalPeer, LocalRun, Need
from p2pdiloco_daemon.limits.files import load_record
from p2pdiloco_daemon.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.lock_probe import NODE_FILE, is_undelivered
from p2pdiloco_daemon.storage.node_directory import how_to_confirm, open_directory
from p2pdiloco_daemon.storage.order_file import load_orders
from p2pdiloco_daemon.storage.replay import SavedHead, saved_heads


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedProgress:
    """The progress of the model that a peer has saved on disk."""

    peer: LocalPeer
    has_model: bool = False
    """Whether the peer has saved every fragment."""
    num_merges: int = 0
    epoch: int = 0
    """The number of the owner's last rollback that the model follows."""
    tokens: int = 0
    unit: str = "token"
    end_tokens: int | None = None
    is_at_end: bool = False
    """Whether the run's end is reached, or was ordered."""
    has_finished: bool = False
    """Whether the peer has ended its part, with or without a confirmation."""
    is_final: bool = False
    """Whether the peer has finished, and another node has confirmed its model."""

    @property
    def percent(self) -> float | None:
        """The progress towards the end, rounded down to a tenth, or None if the run has no end."""
        end = self.end_tokens
        return min(100.0, floor(1000 * self.tokens / end) / 10) if end else None

    @property
    def words(self) -> str:
        """The progress as a phrase for the user."""
        if self.end_tokens:
            return f"{self.percent:g} %, {self.tokens:,} of {self.end_tokens:,} {self.unit}s merged"
        merged = f"{self.tokens:,} {self.unit}s merged"
        if self.num_merges and not self.tokens:  # Gossip in release 0.1.0 counted no tokens.
            merged = plural(self.num_merges, "merge")
        return merged if self.is_at_end else f"{merged}, no end set"


def saved_progress(peer: LocalPeer, run: LocalRun) -> SavedProgress:
    """Reads a peer's progress from its directory. Raises UserError if the directory is damaged.

    The run's end also takes into account the orders that the run's other peers here hold.
    """
    directory = peer.directory
    signed = open_directory(directory, None).spec() if peer.is_node else read_signed_spec(directory)
    if signed is None:
        return SavedProgress(peer=peer)
    heads = list(saved_heads(directory))
    spec = signed.spec
    log = _orders(signed, run)
    tokens = min((head.weight.tokens_total for head in heads), default=0)
    if spec.sync.gossips:
        tokens = _tallied(directory) // spec.sync.num_fragments
    end = log.amendment.end_instead_of(spec.end_tokens)
    is_at_end = log.has_finish or (end is not None and tokens >= end)
    has_finished = is_at_end and _has_finished(peer)
    return SavedProgress(
        peer=peer,
        has_model=len(heads) == spec.sync.num_fragments,
        num_merges=sum(head.version for head in heads),
        epoch=min((head.weight.epoch for head in heads), default=0),
        tokens=tokens,
        unit=spec.traits.unit,
        end_tokens=end,
        is_at_end=is_at_end,
        has_finished=has_finished,
        is_final=has_finished and (not peer.is_node or _is_final(directory, heads)),
    )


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
    members = (read_members(source.directory) or MembersFile()).members
    if source.is_running and (source.is_node or any(each.is_alive for each in members)):
        return "the run continues, so export again once it is finished"
    if source.is_node:
        return "`p2pdiloco join` fetches what the others have learnt since, and resumes"
    fetch = "keep the bootstrap peer running" if source.is_running else "restart the bootstrap peer"
    doubt = "no member has confirmed it as the last. " if is_at_end else ""
    if not members:
        return f"{doubt}no member has taken part yet"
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

    A later rollback, being final, and being sealed by the bootstrap peer all outrank the number of
    merges, because a node may have made its merges alone.
    """
    is_sealed = saved.is_final and not saved.peer.is_node
    return saved.has_model, saved.epoch, saved.is_final, is_sealed, saved.num_merges


def _is_final(directory: Path, heads: Sequence[SavedHead]) -> bool:
    """Returns whether the node has recorded exactly this model as final, or False for damage."""
    with suppress(*DAMAGE):
        return is_saved_model_final(dict(_saved_core(directory)), [head.digest for head in heads])
    return False


def _has_finished(peer: LocalPeer) -> bool:
    """Returns whether the peer's files say that it has finished its part in the run."""
    if peer.is_node:
        with suppress(UserError):  # A damaged file of limits must not prevent an export.
            if load_record(peer.directory).ended == "finished":
                return True
        return is_undelivered(peer.directory)
    known = read_members(peer.directory) or MembersFile()
    return known.is_finished if known.is_confirmed is None else known.is_confirmed


def _orders(signed: SignedSpec, run: LocalRun) -> OrderLog:
    """Returns the owner's orders: the bootstrap peer's log, or else the longest log of any peer."""
    bootstrap_peer = run.peer(Need.BOOTSTRAP_PEER)
    if bootstrap_peer:
        with suppress(UserError):  # The owner's commands report a damaged log.
            log = OwnerFiles(bootstrap_peer.directory, signed).orders()
            if log.orders:
                return log
    logs = (load_orders(peer.directory, signed.run_id, signed.owner) for peer in run.peers)
    return max(logs, key=lambda log: len(log.orders))


def _saved_core(directory: Path) -> Any:
    """Reads the last result of `Node.save`. Raises one of the exceptions in `DAMAGE`."""
    return json.loads((directory / NODE_FILE).read_bytes())["core"]


def _tallied(directory: Path) -> int:
    """Returns the tokens in a gossiping peer's tally, summed over the fragments."""
    with suppress(*DAMAGE):
        return sum(int(count) for _, count in _saved_core(directory)["tally"])
    return 0
