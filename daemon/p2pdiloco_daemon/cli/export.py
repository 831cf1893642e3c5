"""`p2pdiloco export [DIR]`: writes a run's model as a checkpoint or as GGUF, or into Ollama.

This module finds the run and the peer, checks the flags, and sends the model where they say. In
`workflows/export/`, `model_choice.py` chooses among the peer's models, and `checkpoint.py` writes
the files. `export_report.py` then tells the user what they hold.
"""

import asyncio
import sys
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from p2pdiloco.errors import UserError
from p2pdiloco.export.gguf_types import why_no_gguf
from p2pdiloco.export.ollama_rules import require_valid_name
from p2pdiloco_daemon.cli.export_report import tell_which_model
from p2pdiloco_daemon.cli.node_client import ask_to_save
from p2pdiloco_daemon.options.flags import Flag, Operand, Options
from p2pdiloco_daemon.options.numbers import kept_version
from p2pdiloco_daemon.options.shared import (
    ALLOW_PUBLIC,
    DEVICE,
    DIRECTORY,
    EXPORT,
    GGUF,
    OLLAMA,
    PUSH,
    RUN,
)
from p2pdiloco_daemon.storage.exports import ollama_command
from p2pdiloco_daemon.storage.files import (
    disk_access,
    remove_killed_exports,
    require_free_directory,
    unfinished_export,
)
from p2pdiloco_daemon.storage.local_runs import (
    LocalPeer,
    LocalRun,
    Need,
    NoRunError,
    Purpose,
    choose_run,
    run_of,
)
from p2pdiloco_daemon.system.imports import lasting_imports
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.workflows.export import ollama
from p2pdiloco_daemon.workflows.export.freshness import (
    newest_peer,
    why_not_final,
    with_saved_models,
)
from p2pdiloco_daemon.workflows.export.hints import hints_for, how_far, how_to_import
from p2pdiloco_daemon.workflows.export.launch import Repository, repository_of
from p2pdiloco_daemon.workflows.export.model_choice import (
    ChosenModel,
    ModelFlags,
    check_solo_work,
    choose_model,
)
from p2pdiloco_daemon.workflows.export.ollama_delivery import (
    choose_type,
    deliver_to_ollama,
    require_architecture,
)

if TYPE_CHECKING:
    from p2pdiloco_daemon.workflows.export.saved_models import Exported


@dataclass(frozen=True, kw_only=True)
class ExportOptions(Options):
    USUAL = "DIR --best --adapter --ollama --gguf --push --run"

    directory: Annotated[
        Path | None,
        Operand("a new or empty folder, which --ollama does not need", metavar="DIR", nargs="?"),
    ] = None
    dtype: Annotated[
        Literal["float32", "bf16"], Flag("of a whole model; bf16 takes half the room and rounds")
    ] = "float32"
    device: Annotated[str, DEVICE] = "auto"
    no_evaluate: Annotated[bool, Flag("do not evaluate the model for its model card")] = False

    run: Annotated[str | None, RUN] = None
    node: Annotated[
        Path | None,
        replace(
            DIRECTORY,
            names="--from",
            default_help="the one with the newest model",
            metavar="NODE_DIR",
        ),
    ] = None

    newest: Annotated[
        bool,
        Flag(
            "write the newest merged model, even if there is an average or a better one",
            one_of="model",
        ),
    ] = False
    best: Annotated[
        bool,
        Flag(
            "write the model with the best held-out loss or reward; the bootstrap peer keeps it",
            one_of="model",
        ),
    ] = False
    kept: Annotated[
        int | None,
        Flag(
            "write a state that the bootstrap peer has kept, which `p2pdiloco rollback` lists",
            parse=kept_version,
            metavar="VERSION",
            one_of="model",
        ),
    ] = None

    gguf: Annotated[str | None, replace(GGUF, one_of="form")] = None
    adapter: Annotated[
        bool,
        Flag(
            "write the LoRA adapter alone, for peft",
            default_help="merged into the base",
            section=EXPORT,
            one_of="form",
        ),
    ] = False
    ollama: Annotated[str | None, OLLAMA] = None
    push: Annotated[str | None, PUSH] = None
    allow_public: Annotated[bool, ALLOW_PUBLIC] = False

    @property
    def model_flags(self) -> ModelFlags:
        return ModelFlags(best=self.best, newest=self.newest, kept=self.kept)


def run(options: ExportOptions) -> int:
    """Writes the merged model that a node or bootstrap peer holds to DIR.

    It is the checkpoint that the run began with, with new weights and a model card. The node may be
    running. Of a run without an end, whose learning rate does not decay, it writes the average of
    recent merged models.

    Example: p2pdiloco export my-model --best
    """
    if options.directory is None and (options.ollama is None or options.push):
        raise UserError(
            "name a folder for the model, as in `p2pdiloco export my-model`; only --ollama NAME "
            "needs none"
        )
    local = with_saved_models(_find_run(options))
    local.announce()
    if options.directory:
        for folder in remove_killed_exports(options.directory):
            print(f"removed {folder}, which an interrupted export had left")
        require_free_directory(options.directory)
    model = choose_model(local, _find_peer(local, options), options.model_flags)
    if model.flags.best and not options.best:
        print("an earlier model was clearly better, so it is written; --newest writes the last")
    repository = repository_of(options.push, options.allow_public)
    _require_usable_flags(options, repository)
    solo_warning = check_solo_work(model, None if options.no_evaluate else options.device, _tell)
    gguf = options.gguf
    if options.ollama is not None:
        gguf = _type_for_ollama(model.peer, options.ollama, options.gguf)
    with interruptible():  # A closed terminal must not leave gigabytes behind.
        if options.directory:
            _export_to_folder(model, gguf, options, repository)
        else:
            _export_to_ollama(model, gguf, options)
    if solo_warning:
        _tell(f"warning: {solo_warning}")
    return 0


def _find_run(options: ExportOptions) -> LocalRun:
    """Returns the run of `--from` or `--run`, or else the one that the user most likely means."""
    if options.node:
        if not options.node.is_dir():
            raise UserError(f"there is no node in {options.node}; name its directory with --from")
        return run_of(options.node)
    # An upload must not guess among several running runs, so it counts as a change.
    purpose = Purpose.READ if options.push is None else Purpose.CHANGE
    if options.model_flags.need_bootstrap_peer:
        with suppress(NoRunError):  # `choose_model` explains that members keep no best model.
            return choose_run(options.run, Need.BOOTSTRAP_PEER, purpose)
    return choose_run(options.run, Need.ANY, purpose)


def _find_peer(local: LocalRun, options: ExportOptions) -> LocalPeer:
    """Returns the peer to export from, after asking the candidates to save their newest models."""
    named: LocalPeer | None = None
    if options.node:
        named = local.peers[0]
    elif options.model_flags.need_bootstrap_peer:
        named = local.peer(Need.BOOTSTRAP_PEER)
    candidates = (named,) if named else local.peers
    for peer in candidates:
        ask_to_save(peer.directory)
    return named or newest_peer(local)


def _require_usable_flags(options: ExportOptions, repository: Repository | None) -> None:
    """Raises UserError for flags that conflict or cannot work."""
    if options.ollama is not None:
        if options.adapter:
            raise UserError("--ollama takes the merged model; leave out --adapter")
        require_valid_name(options.ollama)
        asyncio.run(ollama.require_ollama())
    if (options.gguf or options.ollama) and options.dtype != "float32":
        flag = "--gguf" if options.gguf else "--ollama"
        raise UserError(f"{flag} writes a GGUF file, whose type --gguf names; leave out --dtype")
    if repository:
        from p2pdiloco_daemon.workflows.export.push import require_account

        require_account(repository)


def _type_for_ollama(source: LocalPeer, name: str, given: str | None) -> str:
    """Returns the GGUF type for this machine. Raises UserError if Ollama cannot run the model."""
    from p2pdiloco_daemon.workflows.export.saved_models import run_in

    with run_in(source.directory) as (spec, _):
        if why_not := why_no_gguf(spec):
            raise UserError(why_not)
        asyncio.run(require_architecture(spec))
        return asyncio.run(choose_type(spec, name, given)).kind


def _export_to_folder(
    model: ChosenModel, gguf: str | None, options: ExportOptions, repository: Repository | None
) -> None:
    folder = options.directory
    assert folder
    exported = _write(folder, model, gguf, options)
    hints = hints_for(folder, is_adapter=options.adapter, is_state_dict=exported.is_state_dict)
    print("\n".join(hints))
    if options.ollama is not None:
        modelfile = folder / ollama.MODELFILE
        print(asyncio.run(deliver_to_ollama(options.ollama, modelfile, peer=model.peer.directory)))
    elif gguf:
        weights = next(folder.absolute().glob("*.gguf"))
        print("\n".join(how_to_import(weights, gguf)))
    if repository:
        _push(folder, repository, exported.num_merges)


def _export_to_ollama(model: ChosenModel, gguf: str | None, options: ExportOptions) -> None:
    """Gives Ollama the model through a temporary folder, since Ollama keeps a copy of its own."""
    name = options.ollama
    assert name is not None
    directory = model.peer.directory
    retry = ollama_command(directory, model.run.id, name, is_owner=not model.peer.is_node)
    retry += [f"--gguf={gguf}", *model.flags.words]
    with ExitStack() as stack:
        with disk_access(directory):
            remove_killed_exports(directory)
            folder = stack.enter_context(unfinished_export(directory))
        _write(folder, model, gguf, options)
        print(asyncio.run(deliver_to_ollama(name, folder / ollama.MODELFILE, retry, directory)))


def _write(folder: Path, model: ChosenModel, gguf: str | None, options: ExportOptions) -> Exported:
    """Writes the model to the folder, and says which model that is."""
    if sys.stderr.isatty():
        _tell("writing the model; a large one takes minutes ...")
    # Imported late, because torch takes seconds and mistakes should be reported at once.
    with lasting_imports():
        quiet_libraries()
        from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

    not_final = why_not_final(model.peer, model.run)  # The peer may finish during the export.
    exported = export_checkpoint(
        model.peer.directory,
        folder,
        options.dtype,
        adapter_only=options.adapter,
        best=model.flags.best,
        newest=model.flags.newest,
        kept=model.flags.kept,
        result=model.result,
        gguf=gguf,
        evaluates=not (options.no_evaluate or options.ollama or model.result),
        device=options.device,
        tell=_tell,
    )
    if options.directory:
        progress = how_far(exported.num_merges, exported.tokens)
        print(f"{folder}: written from {model.peer.directory}, {progress}")
        if exported.versions:
            print(f"fragment versions: {', '.join(map(str, exported.versions))}")
    tell_which_model(model, exported, not_final)
    return exported


def _push(directory: Path, repository: Repository, num_merges: int) -> None:
    from p2pdiloco.export.attached import CHECKPOINT_FOLDER
    from p2pdiloco.models.earlier import BASE_FOLDER
    from p2pdiloco_daemon.workflows.export.push import push

    if (directory / BASE_FOLDER).exists():
        _tell("warning: the adapter's base is not uploaded; its users need it")
    subfolders = [CHECKPOINT_FOLDER] if (directory / CHECKPOINT_FOLDER).exists() else []
    print(f"uploading to {repository.name}", flush=True)
    print(push(directory, repository, num_merges, subfolders))


def _tell(line: str) -> None:
    print(line, file=sys.stderr)
