"""Moves a member's node to the next run of its membership, and tells its user. All calls block.

The change has two steps: the new spec is *staged* on disk, and `enter_next_run` then sets the old
run's state aside. Every start calls the second step, which completes an interrupted change.

The node's old model may be ahead of the one from which the owner has gone on. That is its *lead*,
of which the user and the owner are told.
"""

import logging
import shlex
from pathlib import Path

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco_daemon.member.saved_progress import node_progress
from p2pdiloco_daemon.status.stages import Lead
from p2pdiloco_daemon.storage.exports import export_command
from p2pdiloco_daemon.storage.node_directory import (
    SPEC_FILE,
    NodeDirectory,
    open_directory,
)
from p2pdiloco_daemon.storage.succession import enter_staged_run, stage_spec
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.upgrade.old_log import lead_of
from p2pdiloco_daemon.upgrade.old_spec import read_old_spec

logger = logging.getLogger(__name__)


class RunReplacedError(P2PDilocoError):
    """The owner has signed `signed`, which is a later run of the node's membership."""

    def __init__(self, signed: SignedSpec) -> None:
        super().__init__("the owner has replaced this run by a new one with the same members")
        self.signed = signed


def takes_replacing_run(directory: Path, error: BaseException) -> bool:
    """Changes to the later run if the error says that there is one, and returns whether it has."""
    if isinstance(error, BaseExceptionGroup):
        return any(takes_replacing_run(directory, each) for each in error.exceptions)
    if not isinstance(error, RunReplacedError):
        return False
    stage_spec(directory, error.signed)
    enter_next_run(directory)
    return True


def take_spec(node_dir: NodeDirectory, signed: SignedSpec) -> None:
    """Saves a fetched spec. The state of any run that it replaces is set aside."""
    if (node_dir.directory / SPEC_FILE).exists():
        stage_spec(node_dir.directory, signed)
        enter_next_run(node_dir.directory)
    else:
        node_dir.keep_spec(signed)


def enter_next_run(directory: Path) -> None:
    """Completes the change to a run that has been staged, if there is one."""
    before = enter_staged_run(directory)
    if before is None:
        return
    logger.info(
        "this node goes on in the run's successor; its earlier state stays in %s",
        before,
        extra=ESSENTIAL,
    )
    signed = open_directory(directory, None).spec()
    ahead = lead_of(directory, signed.spec) if signed else None
    if signed and ahead:
        lead, folder = ahead
        logger.warning(
            "this node's model was %s ahead of the one from which the owner has gone on. `%s` "
            "writes it. For the run to go on from it, send the folder %s to the owner, who is told "
            "what to do",
            lead.words(signed.spec.traits.unit),
            export_command(folder),
            shlex.quote(str(folder)),
        )


def awaits_successor(directory: Path) -> bool:
    """Returns whether the node holds only a run that it cannot take part in any more."""
    return read_old_spec(directory) is not None


def tell_of_wait(directory: Path) -> None:
    if not awaits_successor(directory):
        return
    prospect = "this run goes on"
    if node_progress(directory).is_at_end:
        prospect = "this run has ended, and the node can meet its members again"
    logger.info(
        "%s once its owner has started it with this release of p2pdiloco. Until then the node's "
        "model stays as it is, and `%s` writes it",
        prospect,
        export_command(directory),
        extra=ESSENTIAL,
    )


def lead_to_report(directory: Path, signed: SignedSpec) -> Lead | None:
    """Returns the lead of the node's earlier model, unless the run has made up for it since."""
    ahead = lead_of(directory, signed.spec)
    if ahead is None:
        return None
    lead, _ = ahead
    progress = node_progress(directory)
    is_ahead_in_tokens = progress.tokens - signed.spec.initial_tokens <= lead.tokens
    return lead if is_ahead_in_tokens or progress.num_merges <= lead.num_merges else None
