"""Reads how far the model in a peer's directory is trained, and whether it is final.

The peer need not be running. Its progress comes from the heads of its log, the owner's orders, and
the core's saved state. A directory that awaits its upgrade is read through `OldLog`.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pdiloco.display import percent_of, progress_words
from p2pdiloco.errors import UserError
from p2pdiloco.protocol.ending import is_saved_model_final
from p2pdiloco.protocol.signed.orders import OrderLog
from p2pdiloco.protocol.unchecked_work import UncheckedWork
from p2pdiloco.protocol.wire import SEAL
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.storage.layout import NODE_FILE, SEAL_FILE, is_undelivered
from p2pdiloco_daemon.storage.local_runs import DAMAGE, LocalPeer
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.storage.order_file import load_orders
from p2pdiloco_daemon.storage.replay import SavedHead, saved_heads
from p2pdiloco_daemon.upgrade.old_log import OldLog
from p2pdiloco_daemon.upgrade.old_spec import read_old_spec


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
        return percent_of(self.tokens, end) if end else None

    @property
    def words(self) -> str:
        """The progress as a phrase for the user."""
        words = progress_words(self.tokens, self.end_tokens, self.unit)
        return words if self.end_tokens or self.is_at_end else f"{words}, no end set"


def node_progress(directory: Path) -> SavedProgress:
    """Reads a node's progress by the orders that it holds itself. Raises UserError for damage."""
    peer = LocalPeer.read(directory)
    signed = read_old_spec(directory) or open_directory(directory, None).spec()
    if signed is None:
        return SavedProgress(peer=peer)
    log = load_orders(directory, signed)
    return read_progress(peer, signed.spec, log, has_node_finished(directory))


def read_progress(peer: LocalPeer, spec: RunSpec, log: OrderLog, has_ended: bool) -> SavedProgress:
    """Reads a peer's progress towards the end that `spec` and `log` set.

    `has_ended` says that the peer has once finished its part. The run may have been extended since.
    """
    directory = peer.directory
    old = OldLog.open(directory)
    heads = old.heads() if old else list(saved_heads(directory))
    tokens = min((head.weight.tokens_total for head in heads), default=0)
    if spec.sync.gossips:
        tokens = _gossiped_tokens(directory) // spec.sync.num_fragments
    tokens += spec.initial_tokens
    end = log.end_instead_of(spec.end_tokens)
    has_its_tokens = end is not None and tokens >= end
    is_at_end = log.has_finish or has_its_tokens or _knows_of_seal(directory, log)
    # A member that is stopped while it waits for the result has not recorded its end.
    is_confirmed = is_at_end and peer.is_node and _is_final(directory, old, heads)
    has_finished = is_confirmed or (is_at_end and has_ended)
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
        is_final=is_confirmed if peer.is_node else has_finished,
    )


def has_node_finished(directory: Path) -> bool:
    with suppress(UserError):  # A damaged file of limits must not prevent an export.
        if load_record(directory).ended == "finished":
            return True
    return is_undelivered(directory)


def unchecked_work_in(directory: Path) -> list[UncheckedWork]:
    """Returns the unwitnessed work that the peer has kept without a check of its loss."""
    with suppress(*DAMAGE):
        return [UncheckedWork(*each) for each in _saved_core(directory)["unchecked"].values()]
    return []


def _is_final(directory: Path, old: OldLog | None, heads: Sequence[SavedHead]) -> bool:
    """Returns whether the node has recorded exactly this model as final, or False for damage."""
    with suppress(*DAMAGE):
        saved = old.verdicts() if old else dict(_saved_core(directory))
        return is_saved_model_final(saved, [head.digest for head in heads])
    return False


def _knows_of_seal(directory: Path, log: OrderLog) -> bool:
    """Returns whether the node has a seal, the bootstrap peer's statement that the run has ended.

    The core saves one, and a node that had no core yet keeps it in a file of its own.
    """
    seals = []
    with suppress(*DAMAGE):
        seals.append(SEAL.validate_python(_saved_core(directory)["seal"]))
    with suppress(*DAMAGE):
        seals.append(SEAL.validate_python(json.loads((directory / SEAL_FILE).read_bytes())["seal"]))
    return any(seal.holds_under(log) for seal in seals if seal)


def _saved_core(directory: Path) -> Any:
    """Reads the last result of `Node.save`. Raises one of the exceptions in `DAMAGE`."""
    return json.loads((directory / NODE_FILE).read_bytes())["core"]


def _gossiped_tokens(directory: Path) -> int:
    """Returns the tokens that a gossiping peer knows the swarm has trained, once per fragment."""
    with suppress(*DAMAGE):
        return sum(int(count) for _, count in _saved_core(directory)["tally"])
    return 0
