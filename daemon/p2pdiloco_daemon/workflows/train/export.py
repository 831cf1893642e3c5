"""Exports the model at the end of `train`, while the node and its status page are still up.

The model is written to `--out`, or else to NAME-model beside the spec file, as soon as the training
has ended. Once it is evaluated, its card gets the scores; see `model_folder.py`. `--gguf` then adds
a second export, `--ollama` gives that one to Ollama, and `--push` uploads the folders.
"""

import asyncio
import logging
import os
import shlex
import sys
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from p2pdiloco.display import printable
from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.export.gguf_types import why_no_gguf
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_result import RunResult
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import (
    ID_CHARS,
    OWNER_NAME,
    RELAY_INVITE,
)
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.status.whole_run import SavedModel
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE, export_command
from p2pdiloco_daemon.storage.files import (
    read_json,
    remove_killed_exports,
    require_free_directory,
)
from p2pdiloco_daemon.storage.local_runs import name_from, run_of
from p2pdiloco_daemon.system.processes.call import call_in_child
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver
from p2pdiloco_daemon.system.sensors import free_host_bytes
from p2pdiloco_daemon.system.terminal import say, warn
from p2pdiloco_daemon.workflows.export.freshness import why_not_final
from p2pdiloco_daemon.workflows.export.hints import how_far
from p2pdiloco_daemon.workflows.export.launch import PUSH, Repository, Written
from p2pdiloco_daemon.workflows.export.ollama import import_command, in_shell
from p2pdiloco_daemon.workflows.export.unchecked_work import SoloWork
from p2pdiloco_daemon.workflows.train.model_folder import (
    ExportNote,
    ModelFolder,
    Writer,
    export_bytes,
    first_free,
    is_an_export,
    is_free,
    is_numbered,
    nearest_existing,
    place_after,
)
from p2pdiloco_daemon.workflows.train.ollama import OllamaRequest

if TYPE_CHECKING:  # It imports torch, and mistakes should be reported before that.
    from p2pdiloco_daemon.owner.bootstrap_peer.evaluation.run_evaluation import RunEvaluation

logger = logging.getLogger(__name__)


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
    ollama: OllamaRequest | None = None
    repository: Repository | None = None
    get_forkserver: GetForkserver = no_forkserver
    exit_code: int | None = None
    """The exit code for `train`, or None until `write` has ended."""
    last_words: str = ""
    """The line that `train` prints last if there is a GGUF file: the command that runs the model
    in Ollama, or that imports it there."""
    unevaluated: Path | None = None
    """The folder to which `write_early` has written a model, if it has."""
    paths: dict[str, Path] = field(default_factory=dict)
    """The folders that have the result, by what they hold."""
    _folder: ModelFolder = field(init=False)

    def __post_init__(self) -> None:
        wanted = self.out or self.file.with_name(f"{self.file.stem}-model")
        self._folder = ModelFolder(self.directory, wanted, is_named=self.out is not None)

    @property
    def place(self) -> Path:
        """The folder in which the exports' folders are made."""
        return (self.out or self.file).absolute().parent

    def require_place(self) -> None:
        """Raises UserError before the training if the export's folder would be refused after it.

        If `out` holds an earlier run's model, the owner is told of the folder beside that one.
        """
        note = read_json(self.directory / EXPORTED_FILE, ExportNote)
        if note:  # What a killed export has left there must not be taken for the model.
            remove_killed_exports(Path(note.path))
        if self.out and not (note and is_numbered(Path(note.path), self.out.absolute())):
            if is_an_export(self.out):
                beside = first_free(self.out.absolute())
                say(f"{self.out} holds an earlier model, so this one will be in {beside}")
            else:
                require_free_directory(self.out)
        parent = nearest_existing(self.place)  # It is tested by making a folder in it.
        try:
            TemporaryDirectory(dir=parent).cleanup()
        except OSError as error:
            raise UserError(
                f"the model cannot be exported into {parent}: {error.strerror}; name another "
                "place with --out"
            ) from error

    async def write_early(self, evaluating: RunEvaluation) -> None:
        """Writes the model while it is being evaluated, and returns once the run has its result.

        It writes the model that is most likely to be chosen, and does so again if the run goes on
        and ends anew. A model is left to `write` if it has unchecked work, if memory is short while
        the learner is loaded, or if an earlier command has exported it.
        """
        while await evaluating.conclusion.until_evaluating():
            try:
                result = await evaluating.result()
                if await asyncio.to_thread(self._must_wait, result):
                    continue
                if not await evaluating.workload.why_no_result():
                    await self._keep(result, evaluating)
                    self.unevaluated = self._folder.path
                    say(f"the model is saved in {self.unevaluated}; its scores follow")
            except P2PDilocoError as error:
                logger.info("the model is exported after its evaluation instead: %s", error)

    def _must_wait(self, result: RunResult) -> bool:
        lacks_memory = free_host_bytes() < 2 * export_bytes(result)
        return bool(result.unchecked) or lacks_memory or self._folder.was_delivered(result)

    async def write(self, evaluating: RunEvaluation) -> None:
        """Exports the result, converts and uploads it if asked to, and sets `exit_code`."""
        signed = await asyncio.to_thread(read_signed_spec, self.directory)
        assert signed, "the node is running"
        self.exit_code = await self._deliver(evaluating, signed.spec)

    async def _deliver(self, evaluating: RunEvaluation, spec: RunSpec) -> int:
        """Does the work of `write`, says how it has ended, and returns the exit code."""
        try:
            result = await evaluating.result()
            solo = _solo_work_in(result, spec)
            if solo and solo.failure:
                run = await asyncio.to_thread(run_of, self.directory)
                command = f"{export_command(self.directory, run.id, is_owner=True)} --newest"
                say(f"the model is not exported, but kept: {solo.failure}")
                say(f"to get that model all the same: {command}")
                return 1
            is_repeated = await asyncio.to_thread(self._is_repeated, result)
            written = await self._keep(result, evaluating)
        except P2PDilocoError as error:
            say(f"p2pdiloco: {error}", file=sys.stderr)
            failed = "the model is not exported, but kept"
            if self.unevaluated and self._folder.path:
                failed = f"the model in {self.unevaluated} is as it was saved before its evaluation"
            say(f"{failed}; type the same command again to retry")
            return 1
        folder = self._folder.path
        assert folder
        self.paths["model"] = folder
        if not is_repeated:
            await asyncio.to_thread(self._tell, result, folder, written)
            await self._write_with_all_members(evaluating, folder)
        failed = await self._convert_and_upload(result, folder, self._writer(evaluating))
        is_done = not failed and (self.ollama is None or self.ollama.is_done)
        if is_done:
            await asyncio.to_thread(self._folder.note_done)
        if failed:
            say(f"{failed}; type the same command again to retry")
        elif is_repeated:
            say(f"this run had ended before, and its model is in {folder.absolute()}")
            say("for a new run, change an option, such as --lr or --seed")
        else:
            run = await asyncio.to_thread(run_of, self.directory)
            say(await asyncio.to_thread(self._further_exports, run.label, folder, spec))
        for line in await asyncio.to_thread(self._absent):
            say(line)
        if solo and solo.caveat:
            warn(solo.caveat)
        return 0 if is_done else 1

    async def _keep(self, result: RunResult, evaluating: RunEvaluation) -> Written:
        """Puts the model into its folder, which the page then names. Raises P2PDilocoError."""
        written = await self._folder.keep(result, self._writer(evaluating))
        assert self._folder.path
        folder = str(self._folder.path.absolute())
        evaluating.conclusion.saved_model = SavedModel(folder=folder, hints=written.page_hints)
        return written

    async def _write_with_all_members(self, evaluating: RunEvaluation, model: Path) -> None:
        """Exports a second model beside `model`, if a member has left with its own data."""
        try:
            earlier = await evaluating.result_with_all_members()
            if earlier:
                wanted = Path(f"{await asyncio.to_thread(os.path.abspath, model)}-with-all-members")
                folder = await asyncio.to_thread(first_free, wanted)
                await self._writer(evaluating).write(earlier, folder)
                self.paths["with_all_members"] = folder
                say(
                    f"the last model in which all members had a part is in {folder}; it has had "
                    "less training, but may know the data of those who left far better"
                )
        except P2PDilocoError as error:
            warn(f"the last model in which all members had a part is not exported: {error}")

    def _writer(self, evaluating: RunEvaluation) -> Writer:
        return Writer(self.directory.absolute(), self.get_forkserver(), evaluating.export)

    def _is_repeated(self, result: RunResult) -> bool:
        """Returns whether an earlier command has exported this very model."""
        return self.unevaluated is None and self._folder.holds(result)

    def _tell(self, result: RunResult, folder: Path, written: Written) -> None:
        """Says where the model is, and how to try it. This blocks."""
        say(f"the model is in {folder}, {how_far(result.num_merges, result.tokens)}")
        for warning in written.warnings:
            warn(warning)
        run = run_of(self.directory)
        not_final = None if result.is_confirmed else why_not_final(run.peers[0], run)
        if not_final:
            warn(not_final)
        for hint in written.hints:
            say(hint)

    def say_last_words(self) -> None:
        if self.last_words:
            say(self.last_words)

    async def _convert_and_upload(self, result: RunResult, model: Path, writer: Writer) -> str:
        """Converts the exported model, gives it to Ollama and uploads it, as the options ask.

        Returns a message if the conversion or the upload has failed, or else an empty string.
        """
        folders = [model]
        failed = []
        if self.gguf:
            folder = await asyncio.to_thread(place_after, model, f"gguf-{self.gguf}")
            try:
                if await asyncio.to_thread(is_free, folder):
                    written = await writer.write(result, folder, self.gguf)
                    await asyncio.to_thread(self._tell, result, folder, written)
            except P2PDilocoError as error:
                say(f"p2pdiloco: {error}", file=sys.stderr)
                failed.append("converted to GGUF")
            else:
                self.paths["gguf"] = folder
                folders.insert(0, folder)  # The hub keeps the model card that is uploaded last.
                self.last_words = await self._give_to_ollama(folder)
        if self.repository:
            try:
                for folder in folders:
                    say(f"uploading {folder} to {self.repository.name}")
                    answer = await call_in_child(PUSH, (folder, self.repository, result.num_merges))
                    say(answer)
            except P2PDilocoError as error:
                say(f"p2pdiloco: {error}", file=sys.stderr)
                failed.append("uploaded")
        return f"the model is in {model}, but not {' or '.join(failed)}" if failed else ""

    async def _give_to_ollama(self, folder: Path) -> str:
        """Imports the GGUF export if that is asked for, and returns the command to type next."""
        if self.ollama:
            return await self.ollama.deliver(folder)
        return f"for Ollama: {in_shell(import_command(name_from(self.file), folder))}"

    def _further_exports(self, label: str, model: Path, spec: RunSpec | None) -> str:
        """Gives the commands that export the folder `model` in the other forms that its run has."""

        def command(ending: str, *flags: str) -> str:
            folder = first_free(Path(f"{os.path.abspath(model)}-{ending}"))
            words = ["p2pdiloco", "export", str(folder), "--run", label, *flags]
            return shlex.join(words)

        lines = []
        if spec and spec.adapter:
            lines.append(f"for peft: {command('adapter', '--adapter')}")
        if spec and why_no_gguf(spec) is None and not self.gguf:
            name = name_from(self.file)
            words = ["p2pdiloco", "export", "--run", label, "--ollama", name]
            lines.append(f"for Ollama: {shlex.join(words)}")
        return "\n".join(lines) or f"to export it again: {command('again')}"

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


def _solo_work_in(result: RunResult, spec: RunSpec) -> SoloWork | None:
    if not result.unchecked:
        return None
    has_held_out = spec.traits.has_held_out and spec.shares_data
    losses = None
    if has_held_out and result.evaluated and result.base_loss is not None:
        losses = (result.base_loss, result.evaluated.loss)
    return SoloWork(result.unchecked, has_held_out, losses)
