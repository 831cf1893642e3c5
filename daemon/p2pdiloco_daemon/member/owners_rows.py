"""Deletes a member's copy of the owner's *rows*, its training data, once the run is over.

A mark among the run's files says that the rows are not wanted. It is written first, so the next
start completes a deletion that was interrupted, and fetches no rows. If the run resumes, the mark
is removed and the node restarts. Only files that the node has written itself are deleted.

This module must not import torch, because a paused node uses it too.
"""

import asyncio
import logging
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunFile, RunSpec
from p2pdiloco.spec.files import RunFiles, row_files
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors
from p2pdiloco_daemon.storage.node_directory import open_directory
from p2pdiloco_daemon.system.terminal import ESSENTIAL

if TYPE_CHECKING:
    from p2pdiloco_daemon.training.shell.node_shell import NodeShell

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class OwnersRows:
    """The files of a node that hold the owner's rows. The methods that are not async block."""

    files: RunFiles
    rows: tuple[RunFile, ...]

    @classmethod
    def held_in(cls, directory: Path, spec: RunSpec) -> OwnersRows | None:
        """Returns None if the run carries no rows."""
        rows = tuple(row_files(spec))
        return cls(RunFiles.in_directory(directory), rows) if rows else None

    async def until_unneeded(self, shell: NodeShell) -> None:
        """Waits until the run is over and the node has finished, unless the rows are deleted."""
        if not await asyncio.to_thread(self.files.are_rows_deleted):
            await shell.changes.until(lambda: shell.finished.is_set() and is_over(shell))

    async def delete_until_resumed(self, shell: NodeShell) -> None:
        """Deletes the rows, and returns when the run resumes. The next start then fetches them."""
        await asyncio.to_thread(self.delete)
        await shell.changes.until(lambda: not shell.node.read.progress().is_ending)
        await asyncio.to_thread(self._want_again)

    def delete(self) -> None:
        """Deletes the rows, their unfinished downloads, and what the run's code has left."""
        files = self.files
        with suppress(OSError):  # On a full disk, the deletion makes room for the mark.
            files.deletion_mark.touch()
        wholes = [files.root / row.name for row in self.rows]
        parts = [files.partial(row) for row in self.rows]
        found = [path for path in (*wholes, *parts) if path.is_symlink() or path.exists()]
        for path in found:
            with logging_store_errors(), disk_access(path):
                path.unlink(missing_ok=True)
        if files.code.exists():
            shutil.rmtree(files.task_scratch, ignore_errors=True)
        with logging_store_errors(), disk_access(files.root):
            files.root.mkdir(exist_ok=True)
            files.deletion_mark.touch()
        if found:
            logger.info("this node has deleted its copy of the run's data", extra=ESSENTIAL)

    def _want_again(self) -> None:
        with disk_access(self.files.deletion_mark):
            self.files.deletion_mark.unlink(missing_ok=True)


def is_over(shell: NodeShell) -> bool:
    """Returns whether a final model is confirmed, be it this node's or one that it has missed."""
    progress = shell.node.read.progress()
    return progress.is_final or progress.lacks_final_model


def complete_deletion(directory: Path) -> None:
    """Deletes what a kill or a last download has left of the rows, if they are not wanted."""
    if not RunFiles.in_directory(directory).are_rows_deleted():
        return
    with suppress(UserError):  # The node reports a damaged directory when it starts.
        signed = open_directory(directory, None).spec()
        rows = OwnersRows.held_in(directory, signed.spec) if signed else None
        if rows:
            rows.delete()
