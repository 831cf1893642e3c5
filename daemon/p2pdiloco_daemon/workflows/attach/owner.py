"""What a training script does as a run's owner: it writes the run, and has it served.

`new_run` and `write_run` turn the script's model into a spec file, initial weights and an owner's
key. For `attach(start=FILE)`, `BootstrapPeer` then starts `p2pdiloco bootstrap FILE` as a child
process, or finds the one that is running already, and gets the run's invite from it.
"""

import argparse
import math
import os
import re
import secrets
import shlex
import time
from collections.abc import Sequence
from pathlib import Path

from torch import Tensor, nn
from torch import distributed as dist

from p2pdiloco.errors import UserError
from p2pdiloco.models.attached import ModuleLayout, describe, write_module_file
from p2pdiloco.recipes.draft_text import draft_text
from p2pdiloco.recipes.drafts import is_sent_whole, script_draft
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import INVITE_DAYS, OwnerFiles
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.owner.run_file import (
    bootstrap_peer_directory,
    owner_key_path,
    read_owner,
)
from p2pdiloco_daemon.storage.directories import remember_bootstrap_peer
from p2pdiloco_daemon.upgrade.run_file import read_run_file
from p2pdiloco_daemon.workflows.attach.daemons import OwnDaemon, user_of


def new_run(model: nn.Module, path: str | os.PathLike[str]) -> None:
    """Writes the spec of a run that starts from this model, for `p2pdiloco bootstrap`.

    The initial weights and the owner's key are written beside the spec. Nothing is overwritten.
    Under torch.distributed, every rank must call this function, and rank 0 writes. Raises
    UserError.
    """
    layout, values = describe(model)
    if not dist.is_initialized() or dist.get_rank() == 0:
        write_run(Path(path).expanduser(), layout, values)


def write_run(path: Path, layout: ModuleLayout, values: dict[str, Tensor]) -> None:
    """Writes a run's spec, initial weights and owner's key. A failed write removes all three."""
    if path.suffix.lower() != ".toml":
        raise UserError(f"{path}: expected the name of a spec file, such as run.toml")
    weights = path.with_suffix(".safetensors")
    key = owner_key_path(path)
    taken = [each for each in (path, weights, key) if os.path.lexists(each)]
    if taken:
        raise UserError(f"{taken[0]} exists already and is not overwritten; name another file")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_module_file(weights, layout, values)
        Identity.load_or_create(key)
        path.write_text(spec_text(path, layout), encoding="utf-8")
    except (OSError, UserError) as error:
        for each in (path, weights, key):
            if os.path.lexists(each):
                each.unlink()
        raise UserError(f"the run cannot be written to {path}: {error}") from error


def spec_text(path: Path, layout: ModuleLayout) -> str:
    """Returns the spec as TOML.

    The run's name gets a random suffix, because the bootstrap peer's directory is named after it.
    """
    stem = re.sub("[^a-z0-9]+", "-", path.stem.lower()).strip("-")[:50] or "run"
    is_dense = is_sent_whole(layout.num_values("trained"), layout.num_values("fixed"))
    trained = [layout.tensors[name] for name in layout.names("trained")]
    sizes = [math.prod(tensor.shape) for tensor in trained if not tensor.is_embedding]
    # The embeddings get one fragment of their own, and so do the buffers.
    embedding_fragments = 1 if len(sizes) < len(trained) else 0
    buffer_fragments = 1 if layout.names("buffer") else 0
    num_extra_fragments = embedding_fragments + buffer_fragments
    name = f"{stem}-{secrets.token_hex(3)}"
    module = path.with_suffix(".safetensors").name
    return draft_text(script_draft(name, module, sizes, num_extra_fragments, is_dense=is_dense))


class BootstrapPeer:
    """The bootstrap peer of the run in a spec file. `invite` starts it if it is not running."""

    def __init__(self, path: Path, options: Sequence[str]) -> None:
        parser = argparse.ArgumentParser(add_help=False)
        parser.add_argument("--dir", type=Path)
        chosen: Path | None = parser.parse_known_args(options)[0].dir
        draft = read_run_file(path)
        owner = read_owner(path)
        self._directory = chosen or bootstrap_peer_directory(draft.name, owner.public_key)
        self._key = owner_key_path(path)
        self._created_at = time.time()
        self._arguments = ["bootstrap", str(path), "--outlast", *options]
        self.daemon: OwnDaemon | None = None
        """The peer's process, if this script has started it."""
        if chosen is None:
            remember_bootstrap_peer(self._directory)

    def invite(self) -> str | None:
        """Returns the invite, or None until the peer serves. Raises UserError if it has ended."""
        if self.daemon is None and user_of(self._directory) is None:  # No peer runs there.
            self.daemon = OwnDaemon(self._arguments)
        if self.daemon is None:
            return self._invite_to_running_peer()
        reason = self.daemon.why_ended()
        if reason:
            raise UserError(f"the bootstrap peer has ended: {reason}")
        return self.daemon.invite

    def leave(self, own_node: str | None) -> str | None:
        """Stops the bootstrap peer if this script started it and no other member is still training.

        If other members continue, this returns a note for the owner. Call it after the script's
        node has left.
        """
        if self.daemon:
            if not self.daemon.invite:  # It may still be importing, and then needs a signal.
                self.daemon.ask_to_leave()
            # Once released, the peer exits, unless `--outlast` keeps it for the other members.
            staying_pid = self.daemon.let_go()
            if not staying_pid:
                return None
            peer_does = f"stays until the last has left (`kill {staying_pid}` stops it)"
        elif self._has_other_members(own_node):
            peer_does = "follows their merges"
        else:
            return None
        return (
            f"other members are still in the run, so this script's model is not the final one. The "
            f"bootstrap peer {peer_does}; get the result with: p2pdiloco export model --from "
            f"{shlex.quote(str(self._directory))}"
        )

    def _has_other_members(self, own_node: str | None) -> bool:
        """Returns whether the peer sees a live member besides `own_node` in an unfinished run."""
        known = read_members(self._directory)
        # A peer that does not follow the merges has no `versions`.
        members = known.members if known and known.versions and not known.is_finished else ()
        return any(each.is_alive and each.peer != own_node for each in members)

    def _invite_to_running_peer(self) -> str | None:
        """Returns the invite of a peer that somebody else has started, or None until it serves."""
        known = read_members(self._directory)
        if not (known and known.is_running and known.addresses):
            return None
        if known.written_at <= self._created_at:  # The file may be left from an earlier start.
            return None
        signed = read_signed_spec(self._directory)
        if signed is None:  # The peer is still checking the run.
            return None
        owner = Identity.load_or_create(self._key) if self._key.exists() else None
        if owner is None or owner.public_key != signed.owner:
            raise UserError(f"{self._key} is not the key of the run in {self._directory}")
        expires_at = int(time.time()) + INVITE_DAYS * 86400
        return OwnerFiles(self._directory, signed).default_invite(
            owner, known.addresses, expires_at
        )
