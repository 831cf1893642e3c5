"""Exports the model at the end of `train`, while the bootstrap peer's status page is still up.

Each export runs `p2pdiloco export` as a child process. A note in the bootstrap peer's directory
records the last export, so that repeating the command does not export the same model again.

The model is written to `--out`, or else to NAME-model beside the spec file. An earlier model is
never overwritten: the new one goes to a numbered folder, such as NAME-model-2. `--gguf` adds a
second export, `--ollama` gives that one to Ollama, and `--push` uploads the folders.
"""

import asyncio
import os
import re
import shlex
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pdiloco.display import printable
from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.export.architectures import why_no_gguf
from p2pdiloco.export.gguf_types import GGUF_TYPES
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.member.saved_progress import SavedProgress
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import EXPORT_COUNT_FILE, EXPORTED_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    ID_CHARS,
    OWNER_NAME,
    RELAY_INVITE,
)
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.storage.files import (
    logging_store_errors,
    read_json,
    remove_killed_exports,
    require_free_directory,
    write_json,
)
from p2pdiloco_daemon.storage.local_runs import ID_DIGITS, run_of
from p2pdiloco_daemon.storage.run_names import name_from
from p2pdiloco_daemon.system.output import queuing_children
from p2pdiloco_daemon.system.processes.call import call_in_child
from p2pdiloco_daemon.system.processes.forked_command import start_command
from p2pdiloco_daemon.system.processes.forkserver import Forkserver, GetForkserver, no_forkserver
from p2pdiloco_daemon.system.processes.watchdog import POLL_S, Watchdog
from p2pdiloco_daemon.system.progress import (
    PUBLISH_EVERY_S,
    STATUS_FILE_FLAG,
    CountFollower,
    clear_live_line,
    read_count,
)
from p2pdiloco_daemon.system.terminal import TERSE_FLAG, is_brief, say, warn
from p2pdiloco_daemon.system.waiting import first_of
from p2pdiloco_daemon.workflows.export.freshness import is_beaten, newest_peer, saved_progress
from p2pdiloco_daemon.workflows.export.launch import PUSH, Repository
from p2pdiloco_daemon.workflows.export.ollama import import_command, in_shell
from p2pdiloco_daemon.workflows.export.unchecked_work import SoloWork, solo_work_in
from p2pdiloco_daemon.workflows.train.export_note import ExportNote
from p2pdiloco_daemon.workflows.train.ollama import OllamaDelivery
from p2pdiloco_daemon.workflows.train.spec import numbered

CARD_EVALUATION_S = 600.0
"""The longest wait for the loss in the model card. The model is complete without it."""


@dataclass(frozen=True, slots=True)
class _Model:
    """The model to export: its peer's directory (`source`) and the export's `folder`."""

    source: Path
    folder: Path
    num_merges: int


@dataclass(slots=True, kw_only=True)
class FinalExport:
    """The export of the run whose spec is `file` and whose bootstrap peer uses `directory`.

    `out`, `gguf` and `repository` are the values of `--out`, `--gguf` and `--push`. With
    `ollama`, the caller sets `gguf` to the type that was chosen for it.
    """

    file: Path
    directory: Path
    out: Path | None
    gguf: str | None = None
    ollama: OllamaDelivery | None = None
    repository: Repository | None = None
    device: str = "auto"
    """The device on which the export evaluates a model that has no stored held-out loss."""
    get_forkserver: GetForkserver = no_forkserver
    exit_code: int | None = None
    """The exit code for `train`, or None until `write` has ended."""
    last_words: str = ""
    """The command that runs the model in Ollama or gets it there, if there is a GGUF file."""

    @property
    def place(self) -> Path:
        """The folder in which the exports' folders are made."""
        return (self.out or self.file).absolute().parent

    def require_place(self) -> None:
        """Raises UserError before the training if the export's folder would be refused after it.

        If `out` holds an earlier run's model, it is changed to a numbered folder beside that one.
        If this run was exported to such a folder before, `out` is changed to that folder.
        """
        note = read_json(self._note_path, ExportNote)
        if note:  # What a killed export has left there must not be taken for the model.
            remove_killed_exports(Path(note.path))
        if self.out and note and _is_numbered(Path(note.path), self.out.absolute()):
            self.out = Path(note.path)
        elif self.out and _is_an_export(self.out):
            taken = self.out
            self.out = _first_free(taken.absolute())
            say(f"{taken} holds an earlier model, so this one will be in {self.out}")
        elif self.out:
            require_free_directory(self.out)
        # The nearest existing parent is tested by making a folder in it.
        parent = next(each for each in (self.place, *self.place.parents) if os.path.lexists(each))
        try:
            TemporaryDirectory(dir=parent).cleanup()
        except OSError as error:
            raise UserError(
                f"the model cannot be exported into {parent}: {error.strerror}; name another "
                "place with --out"
            ) from error

    async def write(self, may_evaluate: bool = True, work: CountFollower | None = None) -> None:
        """Exports the model, converts and uploads it if asked to, and sets `exit_code`.

        With `may_evaluate`, the export evaluates a model that has no stored held-out loss. `work`
        gets the counts of the exports, for the status page.
        """
        path = self.directory.absolute() / EXPORT_COUNT_FILE
        following = asyncio.create_task(_follow(path, work or CountFollower()), name="counts")
        try:
            await self._write(may_evaluate, path)
        finally:
            following.cancel()

    async def _write(self, may_evaluate: bool, count_file: Path) -> None:
        model, closing = await asyncio.to_thread(self._prepare)
        options = [f"--from={model.source}", f"{STATUS_FILE_FLAG}={count_file}"]
        if not may_evaluate:
            options.append("--no-evaluate")
        if self.device != "auto":
            options.append(f"--device={self.device}")
        if is_brief():
            options.append(TERSE_FLAG)
        failed = "the model is not exported, but kept"
        is_exported = await _export(model.folder, options, self.get_forkserver())
        if is_exported:
            failed = await self._pass_on(model, options)
        lacks_import = self.ollama is not None and not self.ollama.is_done
        self.exit_code = 1 if failed or lacks_import else 0
        if not self.exit_code:
            await asyncio.to_thread(self._note_done)
        solo = await asyncio.to_thread(_solo_work_in, model.source)
        if solo and solo.failure and not is_exported:
            closing = f"{failed}: {solo.failure}"
        elif failed:
            closing = f"{failed}; type the same command again to retry"
        absent = await asyncio.to_thread(self._absent)
        say("\n".join([closing, *absent]))
        if solo and solo.caveat and is_exported:
            warn(solo.caveat)

    async def write_and_stay(
        self, may_evaluate: bool = True, work: CountFollower | None = None
    ) -> None:
        """Does `write` for a command that goes on running, whose last words cannot wait."""
        await self.write(may_evaluate, work)
        self.say_last_words()

    def say_last_words(self) -> None:
        if self.last_words:
            say(self.last_words)

    async def _pass_on(self, model: _Model, options: list[str]) -> str:
        """Converts the exported model, gives it to Ollama and uploads it, as the options ask.

        Returns a message if the conversion or the upload has failed, or else an empty string.
        """
        folders = [model.folder]
        failed = []
        if self.gguf:
            folder = await asyncio.to_thread(_place_after, model.folder, f"gguf-{self.gguf}")
            if await _export(folder, [*options, f"--gguf={self.gguf}"], self.get_forkserver()):
                folders.insert(0, folder)  # The hub keeps the model card that is uploaded last.
                self.last_words = await self._give_to_ollama(folder)
            else:
                failed.append("converted to GGUF")
        if self.repository:
            try:
                for folder in folders:
                    say(f"uploading {folder} to {self.repository.name}")
                    answer = await call_in_child(PUSH, (folder, self.repository, model.num_merges))
                    say(answer)
            except P2PDilocoError as error:
                say(f"p2pdiloco: {error}", file=sys.stderr)
                failed.append("uploaded")
        return f"the model is in {model.folder}, but not {' or '.join(failed)}" if failed else ""

    async def _give_to_ollama(self, folder: Path) -> str:
        """Imports the GGUF export if that is asked for, and returns the command to type next."""
        if self.ollama:
            return await self.ollama.deliver(folder)
        return f"for Ollama: {in_shell(import_command(name_from(self.file), folder))}"

    def _prepare(self) -> tuple[_Model, str]:
        """Chooses the model and its folder, and returns them with the command's closing message.

        If this model was exported before, the folder is that of the earlier export. Otherwise a
        free folder is chosen and recorded in the note.
        """
        run = run_of(self.directory)
        source = newest_peer(run)
        model = saved_progress(source, run)
        note = read_json(self._note_path, ExportNote)
        if note and self._is_exported(model, note):
            closing = (
                f"this run had ended before, and its model is in {note.path}\n"
                "for a new run, change an option, such as --lr or --seed"
            )
            return _Model(source.directory, Path(note.path), model.num_merges), closing
        out = _first_free(self.out or self.file.with_name(f"{self.file.stem}-model"))
        merges = (model.epoch, model.num_merges)  # This epoch counts rollbacks, not data passes.
        with logging_store_errors():
            new_note = ExportNote(
                path=str(out.absolute()), merges=merges, tokens=model.tokens, is_done=False
            )
            write_json(self._note_path, new_note)
        signed = read_signed_spec(self.directory)
        closing = self._further_exports(run.id, out, signed.spec if signed else None)
        return _Model(source.directory, out, model.num_merges), closing

    def _note_done(self) -> None:
        note = read_json(self._note_path, ExportNote)
        if note and not note.is_done:
            with logging_store_errors():
                write_json(self._note_path, note.model_copy(update={"is_done": True}))

    def _further_exports(self, run_id: str, model: Path, spec: RunSpec | None) -> str:
        """Gives the commands that export the folder `model` in the other forms that its run has."""

        def command(ending: str, *flags: str) -> str:
            folder = _first_free(Path(f"{os.path.abspath(model)}-{ending}"))
            words = ["p2pdiloco", "export", str(folder), "--run", run_id[:ID_DIGITS], *flags]
            return shlex.join(words)

        lines = []
        if spec and spec.adapter:
            lines.append(f"for peft: {command('adapter', '--adapter')}")
        if spec and why_no_gguf(spec) is None and not self.gguf:
            *_, smallest = GGUF_TYPES
            flags = ["--gguf", smallest, "--ollama", name_from(self.file)]
            lines.append(f"for Ollama: {command(f'gguf-{smallest}', *flags)}")
        return "\n".join(lines) or f"to export it again: {command('again')}"

    def _is_exported(self, model: SavedProgress, note: ExportNote) -> bool:
        """Returns whether the noted export is of this model, still exists, and is where wanted."""
        if note.merges != (model.epoch, model.num_merges):
            return False
        if note.tokens != model.tokens:
            return False
        if _is_free(Path(note.path)):
            return False
        return self.out is None or note.path == str(self.out.absolute())

    def _absent(self) -> list[str]:
        """Returns a warning line that other members may hold the final model, or no line.

        There is no warning if one of them has ended with this model, or if none has taken part.
        Relays hold no model, and do not count.
        """
        known = read_members(self.directory) or MembersFile()
        nodes = [each for each in known.members if each.peer not in known.relays]
        others = [each for each in nodes if each.invite_name not in (OWNER_NAME, RELAY_INVITE)]
        if any(each.has_final_model for each in others):
            return []
        names = dict.fromkeys(
            each.invite_name or each.peer[-ID_CHARS:] for each in others if each.has_taken_part
        )
        line = (
            f"these members were not seen with this model: {printable(', '.join(names))}. If they "
            "went on training elsewhere, theirs may be the final model. To fetch it, run "
            f"`p2pdiloco bootstrap {shlex.quote(str(self.file))}` while one of them runs `join`, "
            "and export again"
        )
        return [line] if names else []

    @property
    def _note_path(self) -> Path:
        return self.directory / EXPORTED_FILE


def _solo_work_in(directory: Path) -> SoloWork | None:
    """Returns the unchecked work in the model that `export` takes from the peer's directory."""
    run = run_of(directory)
    source = run.peers[0]
    return solo_work_in(source, run, is_best=is_beaten(source, run))


async def _follow(path: Path, work: CountFollower) -> None:
    """Passes the counts in the file to `work`, until cancelled."""
    try:
        while True:
            await asyncio.sleep(PUBLISH_EVERY_S)
            count = await asyncio.to_thread(read_count, path)
            work.take(count and count._replace(what=count.what.capitalize()))
    finally:
        work.take(None)


async def _export(folder: Path, options: list[str], forkserver: Forkserver | None) -> bool:
    """Exports into `folder` unless it is filled already, and returns whether the model is there.

    An export that fails during its evaluation has written all files, and so counts as a success.
    """
    if not await asyncio.to_thread(_is_free, folder):
        return True
    clear_live_line()
    with queuing_children():
        code = await _call(["export", *options, "--", str(folder)], forkserver)
    return not code or await asyncio.to_thread(_is_written, str(folder))


async def _call(arguments: list[str], forkserver: Forkserver | None) -> int:
    """Runs `export` in a child and returns its exit code. The last argument is the folder."""
    child = await start_command(arguments, forkserver)
    try:
        await first_of(child.wait(), _until_evaluation_hangs(child.pid, arguments[-1]))
    finally:
        if child.returncode is None:
            child.kill()  # The next export removes the child's leftover files.
            await child.wait()
    return await child.wait()


async def _until_evaluation_hangs(pid: int, directory: str) -> None:
    """Returns only if the export process `pid` hangs or takes too long after writing the model.

    At that point, an export that has found no stored held-out loss evaluates the model.
    """
    while not await asyncio.to_thread(_is_written, directory):  # noqa: ASYNC110 (another process)
        await asyncio.sleep(POLL_S)
    await first_of(Watchdog().until_hung(pid), asyncio.sleep(CARD_EVALUATION_S))
    say(f"the model is in {directory}; its model card has no loss: evaluation took too long")


def _is_written(directory: str) -> bool:
    """Returns whether the export has its model card, which it gets before any evaluation."""
    return Path(directory, "README.md").exists()


def _is_an_export(directory: Path) -> bool:
    """Returns whether the directory holds a model that p2pdiloco has exported."""
    with suppress(OSError):
        return b"\n- p2pdiloco\n" in (directory / "README.md").read_bytes()  # the model card's tag
    return False


def _is_numbered(path: Path, first: Path) -> bool:
    """Returns whether `path` is `first`, or a numbered variant of it such as NAME-2."""
    stem_without_number = re.sub(r"(?<=.)-\d+$", "", path.stem)
    return first in (path, path.with_stem(stem_without_number))


def _place_after(model: Path, ending: str) -> Path:
    """Returns the folder for a further export of the folder `model`, such as MODEL-gguf-f16.

    It is the first numbered folder that is free, or that holds an export newer than `model`.
    """
    written_at = min(path.stat().st_mtime for path in model.iterdir())

    def is_newer_export(place: Path) -> bool:
        return _is_an_export(place) and (place / "README.md").stat().st_mtime > written_at

    places = numbered(Path(f"{os.path.abspath(model)}-{ending}"))
    return next(place for place in places if _is_free(place) or is_newer_export(place))


def _first_free(directory: Path) -> Path:
    """Returns the first of DIR, DIR-2, DIR-3 and so on that is missing or empty."""
    return next(place for place in numbered(directory) if _is_free(place))


def _is_free(directory: Path) -> bool:
    return not os.path.lexists(directory) or (directory.is_dir() and not any(directory.iterdir()))
