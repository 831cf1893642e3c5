"""`p2pdiloco export [DIR]`: writes a run's model as a checkpoint or as GGUF, or into Ollama.

This module chooses the peer and the model to export, and tells the user about the result.
`p2pdiloco_daemon.workflows.export.checkpoint` writes the files.

The source is this machine's node or bootstrap peer with the newest saved model. It has up to three
models: the newest merged one, an average of recent ones, and, on a bootstrap peer, the best by
held-out loss or reward. The default is the average if there is one, or else the newest. If the run
has ended with a model that is clearly worse than the best, the best is the default. A member
has that choice in the run's result, which the owner has signed.
"""

import asyncio
import shlex
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from p2pdiloco.display import printable
from p2pdiloco.errors import UserError
from p2pdiloco.export.gguf_types import GGUF_TYPES, why_no_gguf
from p2pdiloco.export.ollama_rules import require_valid_name
from p2pdiloco.optim.averaging import Average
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
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import best_path
from p2pdiloco_daemon.status.figures import UNITS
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
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE, SPEC_FILE
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.training.run_result import NO_RESULT, Result, saved_result
from p2pdiloco_daemon.workflows.export import ollama
from p2pdiloco_daemon.workflows.export.freshness import (
    is_beaten,
    newest_peer,
    saved_progress,
    signed_spec_of,
    why_not_final,
    with_saved_models,
)
from p2pdiloco_daemon.workflows.export.hints import hints_for, how_far
from p2pdiloco_daemon.workflows.export.launch import Repository, repository_of
from p2pdiloco_daemon.workflows.export.ollama import in_shell
from p2pdiloco_daemon.workflows.export.ollama_delivery import (
    choose_type,
    deliver_to_ollama,
    require_architecture,
)
from p2pdiloco_daemon.workflows.export.unchecked_work import solo_work_in

if TYPE_CHECKING:
    from p2pdiloco_daemon.workflows.export.saved_models import Exported

REQUANTIZED_BITS_MIN = 8
"""A file with fewer bits is no source for llama-quantize, which would round its weights twice."""

WEIGHT_MIN = 0.5
"""Below this weight of the running average, the user is told that a better model may exist.

A node's average reaches this weight once the node has followed about 7 % of the run.
"""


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
    if options.node and not options.node.is_dir():
        raise UserError(f"there is no node in {options.node}; name its directory with --from")
    local = run_of(options.node) if options.node else _default_run(options)
    local = with_saved_models(local)
    local.announce()
    if options.directory:
        for folder in remove_killed_exports(options.directory):
            print(f"removed {folder}, which an interrupted export had left")
        require_free_directory(options.directory)
    source = _saved_source(local, options)
    if not _names_a_model(options) and is_beaten(source, local):
        print("an earlier model was clearly better, so it is written; --newest writes the last")
        options = replace(options, best=True)
    _require_model(source.directory, options.best)
    repository = repository_of(options.push, options.allow_public)
    _require_usable_flags(options, repository)
    solo_warning = _check_solo_work(source, local, options)
    if options.ollama is not None:
        options = replace(options, gguf=_type_for_ollama(source, options.ollama, options.gguf))
    with interruptible():  # A closed terminal must not leave gigabytes behind.
        if options.directory:
            _export_to_folder(source, local, options, repository)
        else:
            _export_to_ollama(source, local, options)
    if solo_warning:
        print(f"warning: {solo_warning}", file=sys.stderr)
    return 0


def _export_to_folder(
    source: LocalPeer, local: LocalRun, options: ExportOptions, repository: Repository | None
) -> None:
    folder = options.directory
    assert folder
    exported = _write(folder, source, local, options)
    hints = hints_for(folder, is_adapter=options.adapter, is_state_dict=exported.is_state_dict)
    print("\n".join(hints))
    if options.ollama is not None:
        modelfile = folder / ollama.MODELFILE
        print(asyncio.run(deliver_to_ollama(options.ollama, modelfile, peer=source.directory)))
    elif options.gguf:
        _tell_how_to_import(next(folder.absolute().glob("*.gguf")), options.gguf)
    if repository:
        _push(folder, repository, exported.num_merges)


def _export_to_ollama(source: LocalPeer, local: LocalRun, options: ExportOptions) -> None:
    """Gives Ollama the model through a temporary folder, since Ollama keeps a copy of its own."""
    name = options.ollama
    assert name is not None
    retry = ollama_command(source.directory, local.id, name, is_owner=not source.is_node)
    retry += [f"--gguf={options.gguf}", *_choice_flags(options)]
    with ExitStack() as stack:
        with disk_access(source.directory):
            remove_killed_exports(source.directory)
            folder = stack.enter_context(unfinished_export(source.directory))
        _write(folder, source, local, options)
        modelfile = folder / ollama.MODELFILE
        print(asyncio.run(deliver_to_ollama(name, modelfile, retry, source.directory)))


def _write(folder: Path, source: LocalPeer, local: LocalRun, options: ExportOptions) -> Exported:
    """Writes the chosen model to the folder, and says which model that is."""
    if sys.stderr.isatty():
        print("writing the model; a large one takes minutes ...", file=sys.stderr)
    # Imported late, because torch takes seconds and mistakes should be reported at once.
    from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

    quiet_libraries()
    not_final = why_not_final(source, local)  # Ask first: the peer may finish during the export.
    wants_result = source.is_node and not _names_a_model(options)
    signed = signed_spec_of(source) if wants_result else None
    result = saved_result(source.directory, signed) if signed else None
    exported = export_checkpoint(
        source.directory,
        folder,
        options.dtype,
        adapter_only=options.adapter,
        best=options.best,
        newest=options.newest,
        kept=options.kept,
        result=result,
        gguf=options.gguf,
        evaluates=not (options.no_evaluate or options.ollama or result),
        device=options.device,
        tell=lambda line: print(line, file=sys.stderr),
    )
    if options.directory:
        progress = how_far(exported.num_merges, exported.tokens)
        print(f"{folder}: written from {source.directory}, {progress}")
        if exported.versions:
            print(f"fragment versions: {', '.join(map(str, exported.versions))}")
    if options.kept is not None:
        print(f"it is the kept version {options.kept}, and not the run's newest model")
        not_final = None
    elif result:
        _tell_result(result, exported)
        not_final = None
    else:
        _tell_evaluation(exported, source, local, is_final=not_final is None)
        if wants_result and not_final is None:
            print(NO_RESULT)
    _print_warnings(exported.warnings, not_final)
    return exported


def _require_usable_flags(options: ExportOptions, repository: Repository | None) -> None:
    """Raises UserError for flags that conflict or cannot work."""
    if options.ollama is not None:
        if options.adapter:
            raise UserError("--ollama takes the merged model; leave out --adapter")
        require_valid_name(options.ollama)
        asyncio.run(ollama.require_ollama())
    if (options.gguf or options.ollama) and options.dtype != "float32":
        raise UserError("--gguf names the type of its own file; leave out --dtype")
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


def _names_a_model(options: ExportOptions) -> bool:
    return bool(_choice_flags(options))


def _choice_flags(options: ExportOptions) -> list[str]:
    """Returns the flag with which the user has chosen among the peer's models, if any."""
    if options.kept is not None:
        return [f"--kept={options.kept}"]
    return [f"--{flag}" for flag in ("best", "newest") if getattr(options, flag)]


def _tell_result(result: Result, exported: Exported) -> None:
    """Prints that the model is the owner's choice, with its score."""
    print("it is the run's result, as its owner has it")
    if result.summary.earlier_model:
        print(f"{printable(result.summary.earlier_model)}; --newest writes the last")
    print(f"{exported.scale.title}: {printable(exported.held_out)}")


def _print_warnings(warnings: Iterable[str], not_final: str | None) -> None:
    """Prints the export's warnings, and last the one that its model is not the final one."""
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if not_final:
        print(f"warning: {not_final}", file=sys.stderr)


def _tell_evaluation(
    exported: Exported, source: LocalPeer, local: LocalRun, *, is_final: bool
) -> None:
    """Prints which model was exported, and the result of its evaluation."""
    scale = exported.scale
    evaluation = exported.evaluated
    if evaluation:
        when = f"at {evaluation.tokens:,} {saved_progress(source, local).unit}s"
        result = scale.with_unit(evaluation.loss) + scale.and_accuracy(evaluation.accuracy)
        # The scale names what the run is measured by, such as a loss or a reward.
        print(f"{scale.title}: {result}{evaluation.sample_words}, {when}")
        if evaluation.is_average:
            print("it is an average of the merged models up to then")
    else:
        _tell_how_recent(source.directory)
        print(_which_model(exported.averages))
        if is_final:
            print("the run is finished, so no newer one will come")
        print(f"{scale.title}: {exported.held_out}")


def _tell_how_to_import(weights: Path, kind: str) -> None:
    """Prints the command that gives a GGUF file to Ollama, and those that first make it smaller.

    They do not use Ollama's own quantizer, since its newer releases refuse GGUF files.
    """
    from p2pdiloco.export.modelfile import FOUR_BITS, in_four_bits

    print(f"for Ollama: {in_shell(ollama.import_command(weights.stem, weights.parent))}")
    if GGUF_TYPES[kind].bits < REQUANTIZED_BITS_MIN:
        return
    small, modelfile = in_four_bits(weights)
    flags = [] if kind == "f16" else ["--allow-requantize"]
    quantize = ["llama-quantize", *flags, str(weights), str(small), FOUR_BITS]
    print(f"for 4-bit: {in_shell(quantize, ollama.import_command(small.stem, modelfile))}")


def _push(directory: Path, repository: Repository, num_merges: int) -> None:
    from p2pdiloco.export.attached import CHECKPOINT_FOLDER
    from p2pdiloco.models.earlier import BASE_FOLDER
    from p2pdiloco_daemon.workflows.export.push import push

    if (directory / BASE_FOLDER).exists():
        print("warning: the adapter's base is not uploaded; its users need it", file=sys.stderr)
    subfolders = [CHECKPOINT_FOLDER] if (directory / CHECKPOINT_FOLDER).exists() else []
    print(f"uploading to {repository.name}", flush=True)
    print(push(directory, repository, num_merges, subfolders))


def _which_model(averages: Sequence[Average]) -> str:
    """Returns a message that says whether the export is the newest model or an average."""
    if all(average.num_samples == 1 for average in averages):
        words = "it is the newest merged model"
    else:
        words = "it is the average of recent merged models; --newest writes the last one alone"
    if any(average.weight < WEIGHT_MIN for average in averages):
        words += (
            "\nthis node has had little time to average, so one that has followed the run for "
            "longer, such as the bootstrap peer, may hold a better model"
        )
    return words


def _tell_how_recent(node: Path) -> None:
    """Prints the age of the node's last save, and warns if its disk is full.

    A node whose disk is full goes on training in memory, and so may hold a newer model.
    """
    saved = []
    for path in node.glob("fragments/*/*"):
        with suppress(FileNotFoundError):  # A running node has just deleted the file.
            if path.suffix in (".snapshot", ".merge"):
                saved.append(path.stat())
    if not saved:
        return
    age_s = time.time() - max(each.st_mtime for each in saved)
    print(f"this is the model that the node saved last, {UNITS['ago'](max(1, age_s))}")
    if free_disk_bytes(node) < max(each.st_size for each in saved):
        print(
            f"warning: the disk of {node} is full, so a node that runs there may hold a newer "
            "model; make room, wait until its page shows no error, and export again",
            file=sys.stderr,
        )


def _needs_bootstrap_peer(options: ExportOptions) -> bool:
    return options.best or options.kept is not None


def _default_run(options: ExportOptions) -> LocalRun:
    """Chooses the run to export when `--from` is not given."""
    # An upload must not guess among several running runs, so it counts as a change.
    purpose = Purpose.READ if options.push is None else Purpose.CHANGE
    if _needs_bootstrap_peer(options):
        with suppress(NoRunError):  # `_require_model` explains that nodes keep no best model.
            return choose_run(options.run, Need.BOOTSTRAP_PEER, purpose)
    return choose_run(options.run, Need.ANY, purpose)


def _saved_source(local: LocalRun, options: ExportOptions) -> LocalPeer:
    """Returns the peer to export from, after asking the candidates to save their newest models."""
    named: LocalPeer | None = None
    if options.node:
        named = local.peers[0]
    elif _needs_bootstrap_peer(options):
        named = local.peer(Need.BOOTSTRAP_PEER)
    candidates = (named,) if named else local.peers
    for peer in candidates:
        ask_to_save(peer.directory)
    return named or newest_peer(local)


def _check_solo_work(source: LocalPeer, local: LocalRun, options: ExportOptions) -> str | None:
    """Checks the work that a member did alone, if no trial has, and returns any warning about it.

    Raises UserError if the work fails, unless the user has asked for this very model.
    """
    work = solo_work_in(source, local, is_best=options.best)
    if work is None or options.kept is not None:
        return None
    if not (work.losses or source.is_node or options.best or options.no_evaluate):
        from p2pdiloco_daemon.workflows.export.checkpoint import compare_with_base

        quiet_libraries()
        print("checking the work that a member did alone ...", file=sys.stderr)
        work = replace(work, losses=compare_with_base(source.directory, options.device))
    if work.failure and not options.newest:
        place = str(options.directory or f"--ollama={options.ollama}")
        words = ["p2pdiloco", "export", place, f"--from={source.directory}"]
        raise UserError(
            f"nothing is exported, because {work.failure}. To get that model all the same: "
            f"{shlex.join([*words, '--newest'])}"
        )
    return work.failure or work.caveat


def _require_model(node: Path, best: bool) -> None:
    """Raises UserError if the directory `node` cannot have the model that is asked for."""
    if best and best_path(node).exists():
        return
    # Only a member's directory has this file, so the other branches concern a bootstrap peer.
    if (node / JOIN_FILE).exists():
        if best:
            raise UserError("only the bootstrap peer keeps a best model; give --from its --dir")
    elif not (node / SPEC_FILE).exists():
        raise UserError(
            f"{node} has not joined a run yet; --from takes the --dir of a `join` or `bootstrap`"
        )
    elif not (node / "fragments").exists():
        raise UserError(
            f"the bootstrap peer in {node} does not follow the merges; name a member with --from"
        )
    elif best:
        raise UserError(
            f"the bootstrap peer in {node} has evaluated no model yet; its status page says why. "
            "Leave out --best for the current model"
        )
