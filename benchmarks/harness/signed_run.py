"""Reads the resolved spec of a run that real processes have made."""

from pathlib import Path

from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec


def signed_spec(bootstrap_peer: Path) -> RunSpec:
    """Returns the spec that the bootstrap peer with this directory has signed."""
    signed = read_signed_spec(bootstrap_peer)
    if signed is None:
        raise FileNotFoundError(f"{bootstrap_peer} holds no run")
    return signed.spec
