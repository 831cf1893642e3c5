"""Finds the owner's key and the bootstrap peer's directory that belong to a run's TOML file."""

from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import ID_CHARS
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.storage.directories import bootstrap_directory


def owner_key_path(spec_path: Path) -> Path:
    """Returns the path of the owner's key: run.key for run.toml."""
    return spec_path.with_suffix(".key")


def read_owner(spec_path: Path) -> Identity:
    """Loads the owner's key from beside the run's file. Raises UserError if it is missing."""
    path = owner_key_path(spec_path)
    if not path.exists():
        raise UserError(
            f"{path}: the owner's key is missing; restore it, or describe a new run with "
            "`p2pdiloco new` (a run can be started only with the key that owns it). For a copied "
            "file, `p2pdiloco train` makes a key"
        )
    return Identity.load_or_create(path)


def bootstrap_peer_directory(name: str, owner: str) -> Path:
    """Returns the default directory of the run with this name and this owner's public key.

    Many runs are called "run", so the directory is also named after the key. A run that is stored
    under its plain name stays there.
    """
    plain = bootstrap_directory(name)
    with_key = bootstrap_directory(f"{name}-{owner[:ID_CHARS]}")
    stored = read_signed_spec(plain) if plain.is_dir() and not with_key.exists() else None
    return plain if stored and stored.owner == owner else with_key
