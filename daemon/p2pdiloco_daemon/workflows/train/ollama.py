"""Does the part of `train --ollama NAME` that concerns Ollama, before and after the training.

Before it, the request is checked, the GGUF type is chosen, and a note in the bootstrap peer's
directory records the request. That note stays until the model is in Ollama, so a run that is
resumed without the flag still ends there. A noted request never keeps the run from resuming: what
the checks find then is a warning, since the job can be finished later.
"""

import asyncio
import os
import shlex
import sys
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from pydantic import BaseModel
from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_fit import num_parameters
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import OLLAMA_FILE
from p2pdiloco_daemon.owner.preflight.launch import require_gguf
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors, read_json, write_json
from p2pdiloco_daemon.system.disk import advice_for_space, free_disk_bytes
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.system.terminal import print_event, say, warn
from p2pdiloco_daemon.workflows.export import ollama
from p2pdiloco_daemon.workflows.export.ollama_delivery import (
    choose_type,
    deliver_to_ollama,
    require_architecture,
)

_CHECKPOINT_VALUE_BYTES = 4
"""A checkpoint has float32, except in the tensors that the training has left as they were."""

_STORES = ("/usr/share/ollama/.ollama/models", "~/.ollama/models")
"""Where Ollama keeps its models by default: as a service on Linux, and when a user starts it."""


class _Request(BaseModel, frozen=True):
    name: str
    gguf: str | None = None
    """The value of `--gguf`, or None if the type is ours to choose."""


@dataclass(slots=True)
class OllamaRequest:
    """The request to put the model of the run in the bootstrap peer's `directory` into Ollama."""

    directory: Path
    request: _Request
    is_noted: bool
    """Whether an earlier start has checked and accepted the request for this name."""
    is_done: bool = False

    @classmethod
    def wanted(
        cls, directory: Path, name: str | None, gguf: str | None, forget: Collection[str]
    ) -> Self | None:
        """Returns the request of `--ollama` and `--gguf`, or else the one that is still open."""
        if "ollama" in forget or "all" in forget:
            _remove_note(directory)
        noted = read_json(directory / OLLAMA_FILE, _Request)
        if noted is None or name not in (None, noted.name):
            request = _Request(name=name, gguf=gguf) if name else None
            return cls(directory, request, is_noted=False) if request else None
        if name is None:
            gguf = gguf or noted.gguf
            flags = shlex.join(["--ollama", noted.name, *(["--gguf", gguf] if gguf else [])])
            say(f"as at the last start: {flags} (--forget ollama takes it back)", file=sys.stderr)
        return cls(directory, _Request(name=noted.name, gguf=gguf), is_noted=True)

    def require_ollama(self) -> None:
        """Raises UserError if Ollama does not answer. This needs no signed run, and is quick."""
        with self._checking(), interruptible():
            asyncio.run(ollama.require_ollama())

    async def prepare(
        self, spec: RunSpec, place: Path, forkserver: Forkserver | None, *, has_finished: bool
    ) -> str:
        """Checks and notes the request for the signed run, and returns the GGUF type.

        `place` is the folder in which the exports are written. A run that `has_finished` has no
        training to lose, and its exports may be there already. Raises UserError.
        """
        uses_converter = False
        with self._checking():
            uses_converter = (await require_gguf(self.directory, forkserver)).uses_converter
        with self._checking():
            await require_architecture(spec)
        needs = await choose_type(spec, self.request.name, self.request.gguf, forkserver)
        if not has_finished:
            with self._checking():
                await asyncio.to_thread(
                    require_space, spec, place, needs.file_bytes, uses_converter=uses_converter
                )
            await self._tell_of_earlier_model()
        with logging_store_errors():
            await asyncio.to_thread(write_json, self.directory / OLLAMA_FILE, self.request)
        return needs.kind

    async def deliver(self, folder: Path) -> str:
        """Imports the GGUF export, and returns the command to type next, or what went wrong."""
        try:
            last_words = await deliver_to_ollama(self.request.name, folder / ollama.MODELFILE)
        except UserError as error:
            return f"p2pdiloco: {error}"
        await asyncio.to_thread(_remove_note, self.directory)
        self.is_done = True
        print_event("ollama", name=self.request.name)
        return last_words

    async def _tell_of_earlier_model(self) -> None:
        name = self.request.name
        with suppress(ollama.OllamaFailed):  # `require_ollama` has reported that.
            if await ollama.model_id(name):
                say(f"Ollama's present model {name} will be kept under another name")

    @contextmanager
    def _checking(self) -> Iterator[None]:
        """Turns the refusal of a check into a warning, if the request was accepted before."""
        try:
            yield
        except UserError as error:
            if not self.is_noted:
                raise
            warn(f"{error}. The run resumes all the same")


def require_space(spec: RunSpec, place: Path, file_bytes: int, *, uses_converter: bool) -> None:
    """Raises UserError unless the checkpoint, the GGUF file and Ollama's copy of it have room.

    `place` is the folder in which the exports are written, and need not exist yet.
    """
    checkpoint_bytes = _CHECKPOINT_VALUE_BYTES * num_parameters(spec)
    kept_bytes = checkpoint_bytes + file_bytes
    # Such a file is made from a second checkpoint, which is removed before Ollama's import.
    temporary_bytes = checkpoint_bytes if uses_converter or not spec.adapter else 0
    try:
        store = _ollama_store()
        after_import = Counter({_disk_of(place): kept_bytes})
        if store:
            after_import[_disk_of(store)] += file_bytes
        needed_bytes = max(kept_bytes + temporary_bytes, after_import[_disk_of(place)])
        _require_free(place, needed_bytes, ", or name another place with --out")
        if store:
            _require_free(store, file_bytes, ", or remove a model from Ollama")
    except OSError as error:
        raise UserError(f"--ollama cannot tell how much disk space is free: {error}") from error


def _remove_note(directory: Path) -> None:
    path = directory / OLLAMA_FILE
    with logging_store_errors(), disk_access(path):
        path.unlink(missing_ok=True)


def _require_free(folder: Path, needed_bytes: int, other_remedy: str) -> None:
    free_bytes = free_disk_bytes(folder)
    if free_bytes < needed_bytes:
        raise UserError(
            f"--ollama needs up to {decimal(needed_bytes)} on the disk of {folder}, and "
            f"{decimal(free_bytes)} are free; {advice_for_space()}{other_remedy}"
        )


def _ollama_store() -> Path | None:
    """Returns the folder of Ollama's models, or None if it is not where it can be expected.

    For Windows' Ollama it is the program's folder, which by default is on the same drive.
    """
    on_windows = ollama.windows_program()
    if on_windows:
        return on_windows.parent
    named = os.environ.get("OLLAMA_MODELS")
    folders = map(os.path.expanduser, [named] if named else _STORES)
    return next((Path(folder) for folder in folders if os.path.isdir(folder)), None)


def _disk_of(path: Path) -> int:
    return next(each for each in (path, *path.absolute().parents) if each.exists()).stat().st_dev
