"""Keeps the run's chosen model in a folder, and finds free folders for exports.

The model is written before it is evaluated, and replaced if another one is chosen after all. An
export that `train` has completed, or whose card somebody has changed, is never overwritten: the new
one goes to a numbered folder, such as NAME-model-2.
"""

import asyncio
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import IO

from pydantic import BaseModel

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_result import RunResult
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.files import (
    logging_store_errors,
    read_json,
    remove_killed_exports,
    write_json,
)
from p2pdiloco_daemon.system.processes.call import call_in_child
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.processes.shared_memory import open_weights_file
from p2pdiloco_daemon.system.processes.watchdog import Activity, Watchdog
from p2pdiloco_daemon.system.progress import Count, CountFollower
from p2pdiloco_daemon.workflows.export.launch import WRITE, WriteRequest, Written

CHILD_FIXED_BYTES = 10**9
"""The memory of an export besides the run's trained values, of which it holds one copy."""

_CARD = "README.md"


class ExportNote(BaseModel, frozen=True):
    """The note in the owner's directory of which model was exported last, and to which folder.

    It is written before the export starts too, so that the leftovers of a kill can be found.
    """

    path: str
    """The absolute path of the export's folder."""
    merges: tuple[int, int]
    """The number of the run's last rollback, and the number of merges of its final model."""
    tokens: int
    """The final model's tokens, which tell apart two lineages with the same number of merges."""
    is_earlier: bool | None = None
    """Whether the folder has an earlier model that was better, or None if that is not known."""
    is_written: bool = True
    """False until the folder has the whole of this model."""
    is_done: bool = True
    """False until the model is chosen for good, and has reached Ollama and the hub if it was to."""
    card_written_ns: int | None = None
    """The modification time of the folder's card. While it holds, the folder is as we left it."""


@dataclass(frozen=True, slots=True)
class Writer:
    """Writes the models of the run in `directory`, each in a child. `work` has the progress."""

    directory: Path
    forkserver: Forkserver | None = None
    work: CountFollower = field(default_factory=CountFollower)

    async def write(self, result: RunResult, folder: Path, gguf: str | None = None) -> Written:
        """Exports the model into `folder`, over any earlier one. Raises P2PDilocoError."""
        await asyncio.to_thread(remove_killed_exports, folder)
        place = await asyncio.to_thread(nearest_existing, folder.parent)
        try:
            spare_bytes = export_bytes(result)
            weights = await asyncio.to_thread(open_weights_file, result.anchors, place, spare_bytes)
        except OSError as error:
            raise UserError(f"{folder} cannot be written: {error.strerror}") from error
        with weights:
            return await self._call(result, folder, gguf, weights)

    async def write_card(self, result: RunResult, folder: Path) -> Written:
        """Gives the model in `folder` a card with these scores. Raises P2PDilocoError."""
        return await self._call(result, folder, None, None)

    async def _call(
        self, result: RunResult, folder: Path, gguf: str | None, weights: IO[bytes] | None
    ) -> Written:
        request = WriteRequest(
            directory=self.directory,
            folder=folder,
            has_weights=weights is not None,
            gguf=gguf,
            num_merges=result.num_merges,
            tokens=result.tokens,
            evaluated=result.evaluated and result.evaluated.model_copy(update={"examples": ()}),
            general=result.general,
        )
        watchdog = Watchdog()

        async def follow(count: Count) -> None:
            watchdog.progress(Activity.SAVING)
            self.work.take(count)

        try:
            return await call_in_child(
                WRITE,
                request,
                on_progress=follow,
                forkserver=self.forkserver,
                stdin=weights,
                watchdog=watchdog,
            )
        finally:
            self.work.take(None)


class ModelFolder:
    """The folder with the model of the run in `directory`. The constructor blocks.

    A new export goes to `wanted`, or to a numbered folder beside it. `is_named` says that the user
    has named `wanted`. Otherwise an earlier export of the same model counts, wherever it is. The
    `ExportNote` is also kept in memory, since the disk may be full.
    """

    def __init__(self, directory: Path, wanted: Path, *, is_named: bool) -> None:
        self._note_path = directory / EXPORTED_FILE
        self._wanted = wanted
        self._is_named = is_named
        self._note = read_json(self._note_path, ExportNote)
        self._warnings: tuple[str, ...] = ()

    @property
    def path(self) -> Path | None:
        """The folder as the user has named it, once it has a whole model."""
        return self._shown(Path(self._note.path)) if self._note and self._note.is_written else None

    def was_delivered(self, result: RunResult) -> bool:
        """Whether an earlier command has completed an export of this end of the run. It blocks."""
        return bool(self._note and self._note.is_done and self._is_of_end(result))

    def holds(self, result: RunResult) -> bool:
        """Whether the folder has this very model. This blocks."""
        is_same_choice = self._note and self._note.is_earlier in (None, result.is_earlier)
        return bool(is_same_choice) and self._is_of_end(result)

    async def keep(self, result: RunResult, writer: Writer) -> Written:
        """Makes the folder have this model, and a card with its scores. Raises P2PDilocoError."""
        if not await asyncio.to_thread(self.holds, result):
            folder = await asyncio.to_thread(self._begin, result)
            written = await writer.write(result, folder)
            self._warnings = written.warnings
        elif await asyncio.to_thread(self._is_as_we_left_it):
            assert self.path
            written = await writer.write_card(result, self.path)
        else:
            return Written()
        await asyncio.to_thread(self._note_written)
        return written._replace(warnings=self._warnings)

    def note_done(self) -> None:
        """Records that the export is complete, so that nothing replaces it. This blocks."""
        if self._note and not self._note.is_done:
            self._save(self._note.model_copy(update={"is_done": True}))

    def _is_of_end(self, result: RunResult) -> bool:
        """Whether the folder has a whole export that was made at the same end of the run.

        A run has a new end each time that it is extended or rolled back. The model that is chosen
        at an end is the final one, or an earlier one that was better.
        """
        note = self._note
        if not (note and note.is_written and self._is_where_wanted(note)):
            return False
        is_same_end = (note.merges, note.tokens) == (result.end, result.end_tokens)
        return is_same_end and not is_free(Path(note.path))

    def _is_where_wanted(self, note: ExportNote) -> bool:
        return not self._is_named or is_numbered(Path(note.path), self._wanted.absolute())

    def _is_as_we_left_it(self) -> bool:
        noted_ns = self._note.card_written_ns if self._note else None
        return noted_ns is not None and noted_ns == self._card_written_ns()

    def _card_written_ns(self) -> int | None:
        assert self._note
        with suppress(OSError):
            return Path(self._note.path, _CARD).stat().st_mtime_ns
        return None

    def _begin(self, result: RunResult) -> Path:
        """Chooses the folder for a model that is not exported yet, and notes that."""
        last = self._note
        # An export that is not complete is replaced, unless somebody has changed its card.
        if last and not last.is_done and self._is_where_wanted(last) and self._is_as_we_left_it():
            folder = self._shown(Path(last.path))
            card_written_ns = last.card_written_ns
        else:
            folder = first_free(self._wanted)
            card_written_ns = None
        note = ExportNote(
            path=str(folder.absolute()),
            merges=result.end,
            tokens=result.end_tokens,
            is_earlier=result.is_earlier,
            is_written=False,
            is_done=False,
            card_written_ns=card_written_ns,
        )
        self._save(note)
        return folder

    def _note_written(self) -> None:
        assert self._note
        written = {"is_written": True, "card_written_ns": self._card_written_ns()}
        self._save(self._note.model_copy(update=written))

    def _save(self, note: ExportNote) -> None:
        self._note = note
        with logging_store_errors():
            write_json(self._note_path, note)

    def _shown(self, folder: Path) -> Path:
        is_beside = folder.parent == self._wanted.absolute().parent
        return self._wanted.with_name(folder.name) if is_beside else folder


def export_bytes(result: RunResult) -> int:
    """Estimates the memory of the process that exports this model."""
    return CHILD_FIXED_BYTES + sum(anchor.nbytes for anchor in result.anchors)


def nearest_existing(path: Path) -> Path:
    """Returns the path itself if it exists, or else the nearest of its parents that does."""
    path = path.absolute()
    return next(each for each in (path, *path.parents) if os.path.lexists(each))


def is_an_export(directory: Path) -> bool:
    """Returns whether the directory holds a model that p2pdiloco has exported."""
    with suppress(OSError):
        return b"\n- p2pdiloco\n" in (directory / _CARD).read_bytes()  # the model card's tag
    return False


def numbered(path: Path) -> Iterator[Path]:
    """Yields run.toml, run-2.toml, run-3.toml and so on."""
    yield path
    yield from (path.with_stem(f"{path.stem}-{number}") for number in count(2))


def is_numbered(path: Path, first: Path) -> bool:
    """Returns whether `path` is `first`, or a numbered variant of it such as NAME-2."""
    stem_without_number = re.sub(r"(?<=.)-\d+$", "", path.stem)
    return first in (path, path.with_stem(stem_without_number))


def place_after(model: Path, ending: str) -> Path:
    """Returns the folder for a further export of the folder `model`, such as MODEL-gguf-f16.

    It is the first numbered folder that is free, or that holds an export newer than `model`.
    """
    written_at = min(path.stat().st_mtime for path in model.iterdir())

    def is_newer_export(place: Path) -> bool:
        return is_an_export(place) and (place / _CARD).stat().st_mtime > written_at

    places = numbered(Path(f"{os.path.abspath(model)}-{ending}"))
    return next(place for place in places if is_free(place) or is_newer_export(place))


def first_free(directory: Path) -> Path:
    """Returns the first of DIR, DIR-2, DIR-3 and so on that is missing or empty."""
    return next(place for place in numbered(directory) if is_free(place))


def is_free(directory: Path) -> bool:
    return not os.path.lexists(directory) or (directory.is_dir() and not any(directory.iterdir()))
