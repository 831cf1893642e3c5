"""Writes the spec of a script's run, and runs its bootstrap peer."""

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
    """Renders the run's spec, with a unique name because that names the bootstrap
    peer's directory."""
    stem = re.sub("[^a-z0-9]+", "-", path.stem.lower()).strip("-")[:50] or "run"
    is_dense = is_sent_whole(layout.num_values("trained"), layout.num_values("fixed"))
    trained = [layout.tensors[name] for name in layout.names("trained")]
    sizes = [math.prod(tensor.shape) for tensor in trained if not tensor.is_embedding]
    num_special = (len(sizes) < len(trained)) + bool(layout.names("buffer"))
    name = f"{stem}-{secrets.token_hex(3)}"
    module = path.with_suffix(".safetensors").name
    return draft_text(script_draft(name, module, sizes, num_special, is_dense=is_dense))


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
        self._since = time.time()
        self._arguments = ["bootstrap", str(path), "--outlast", *options]
        self.daemon: OwnDaemon | None = None
        if chosen is None:
            remember_bootstrap_peer(self._directory)

    def invite(self) -> str | None:
        """Returns the invite, or None until the peer serves. Raises UserError if it has ended."""
        if self.daemon is None and user_of(self._directory) is None:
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
        if self.daemon and not self.daemon.invite:  # it may still be importing
            self.daemon.ask_to_leave()
        if self.daemon:
            pid = self.daemon.let_go()
            follows = f"stays until the last has left (`kill {pid}` stops it)" if pid else ""
        else:
            known = read_members(self._directory)
            members = known.members if known and known.versions and not known.is_finished else ()
            has_others = any(each.is_alive and each.peer != own_node for each in members)
            follows = "follows their merges" if has_others else ""
        if not follows:
            return None
        return (
            f"other members are still in the run, so this script's model is not the final one. The "
            f"bootstrap peer {follows}; get the result with: p2pdiloco export model --from "
            f"{shlex.quote(str(self._directory))}"
        )

    def _invite_to_running_peer(self) -> str | None:
        known = read_members(self._directory)
        if not (known and known.is_running and known.addresses and known.written_at > self._since):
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
