"""Whether this machine is large enough to follow a run, and to score its model. All calls block."""

import shutil
from pathlib import Path

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.models.fit import TRAINED_BYTES_PER_PARAMETER, Fit, learner_bytes
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.memory import VECTOR_BYTES_PER_PARAMETER, daemon_bytes, disk_bytes
from p2pdiloco_daemon.system_memory import free_host_bytes

SCORER_FIXED_BYTES = 500_000_000
"""A process with torch and transformers."""


def require_room_to_follow(spec: RunSpec, directory: Path) -> None:
    """Raises UserError. A member's estimates are used, which are upper bounds for an observer."""
    _require("memory", daemon_bytes(spec), free_host_bytes())
    if not any(directory.glob("fragments/*/*.snapshot")):
        _require("disk space", disk_bytes(spec), shutil.disk_usage(directory).free)


def require_room_to_score(spec: RunSpec) -> None:
    """Raises UserError unless a learner without gradients and optimizer would fit."""
    assert spec.genesis
    learner = learner_bytes(spec, Fit("float32", 1, gradient_checkpointing=True))
    spared_per_parameter = TRAINED_BYTES_PER_PARAMETER - VECTOR_BYTES_PER_PARAMETER
    needed = SCORER_FIXED_BYTES + learner - spared_per_parameter * spec.genesis.num_parameters
    _require("memory", needed, free_host_bytes())


def _require(what: str, needed: int, free: int) -> None:
    if needed > free:
        raise UserError(f"it takes about {decimal(needed)} of {what}, and {decimal(free)} are free")
