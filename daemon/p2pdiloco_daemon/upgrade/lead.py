"""Finds out whether a member's model was ahead of the one from which its owner has gone on."""

from pathlib import Path

from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.stages import Lead
from p2pdiloco_daemon.storage.succession import earlier_folders
from p2pdiloco_daemon.upgrade.old_log import OldLog, Standing


def lead_of(directory: Path, spec: RunSpec) -> tuple[Lead, Path] | None:
    """Returns by how much the node's old model is ahead, and its folder. This blocks."""
    if spec.predecessor is None:
        return None
    owners = Standing.of(spec.predecessor)
    for log in filter(None, map(OldLog.open, earlier_folders(directory))):
        own = log.standing()
        if own > owners:
            tokens = max(0, own.tokens - owners.tokens)
            num_merges = max(0, own.num_merges - owners.num_merges)
            return Lead(tokens=tokens, num_merges=num_merges), log.directory
    return None
