"""Exports the model in a node's directory as a Hugging Face checkpoint.

`saved_models.py` reads the model, as the `anchors` of its fragments.

The files are written to a temporary folder, which is then moved into place. The model card gets a
held-out loss, which is either stored by the bootstrap peer or measured at the end.

These functions block for a long time, so they must not run on the daemon's event loop.
"""

import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from rich.filesize import decimal
from safetensors import SafetensorError
from transformers import PreTrainedModel

from p2pdiloco.data.chat.prompt_defaults import defaults_in
from p2pdiloco.data.chat.row_defaults import thinking_off
from p2pdiloco.data.records import Progress
from p2pdiloco.errors import P2PDilocoError, UserError, one_line
from p2pdiloco.export.card import CARD_FILE, GeneralChats, Outcome, write_card
from p2pdiloco.export.conventions import OWN_CONVENTIONS_FILE, SYSTEM_FILE, private_system_message
from p2pdiloco.export.gguf_types import GGUF_TYPES
from p2pdiloco.export.origin import Origin
from p2pdiloco.export.weights import dtype_of
from p2pdiloco.models.hardware.accelerators import is_out_of_memory
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.merge import Vector
from p2pdiloco.planning.evaluation import STANDARD_SAMPLE
from p2pdiloco.protocol.names import shown_name
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD, RunFiles, listed, row_files, sha256_of
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco_daemon.owner.bootstrap_peer.files.best_model import (
    EvaluatedModel,
    Scale,
    describe_best,
    on_sample,
)
from p2pdiloco_daemon.owner.bootstrap_peer.files.evaluation_history import read_history
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.owner.preflight.model_placement import (
    NoRoom,
    load_to_evaluate,
    place_for_evaluation,
    showing_load,
)
from p2pdiloco_daemon.status.whole_run import GeneralResult
from p2pdiloco_daemon.storage.exports import note_folder
from p2pdiloco_daemon.storage.files import require_free_directory, unfinished_export, write_whole
from p2pdiloco_daemon.storage.local_runs import OWN_DATA_NAME, run_of
from p2pdiloco_daemon.system.disk import advice_for_space, free_disk_bytes
from p2pdiloco_daemon.system.progress import EXAMPLE, progress_bar
from p2pdiloco_daemon.training.learner.comparison import read_general
from p2pdiloco_daemon.training.learner.weights_digest import digest_of
from p2pdiloco_daemon.training.run_result import Result
from p2pdiloco_daemon.workflows.export.conversion import export_gguf
from p2pdiloco_daemon.workflows.export.saved_models import (
    NOT_EVALUATED,
    Exported,
    base_model,
    best_model,
    current_model,
    kept_model,
    result_model,
    run_in,
)

EVALUATED_PARAMETERS_MAX = 500_000_000
"""The largest model that an export evaluates. A CPU takes minutes for a larger model: one thread
needs about six for 1.7 B parameters."""

NO_SHARED_DATA = "none, since the run has no held-out data that its members share"

ShowProgress = Callable[[str], AbstractContextManager[Progress]]
"""Shows the progress of some work in bytes, as `progress_bar` does."""

logger = logging.getLogger(__name__)


def export_checkpoint(
    node_directory: Path,
    directory: Path,
    precision: Precision = "float32",
    *,
    adapter_only: bool = False,
    best: bool = False,
    newest: bool = False,
    kept: int | None = None,
    result: Result | None = None,
    gguf: str | None = None,
    evaluates: bool = True,
    device: str = "auto",
    tell: Callable[[str], None] = lambda _: None,
) -> Exported:
    """Writes the model of a node or bootstrap peer to `directory`. The node may be running.

    By default this is the node's average of recent models, if it has one. `newest` selects the
    newest anchors instead, `best` the bootstrap peer's best model, and `kept` a version that it has
    kept. `result` selects the weights of the run's result, which a member has fetched. With `gguf`,
    a type such as "f16", a GGUF file and a Modelfile replace the checkpoint.

    With `evaluates`, the model is then evaluated on `device`. That comes last, so that the export
    survives if the evaluation crashes.

    Raises UserError if the node has no model yet, or if `directory` exists and is not empty.
    """
    require_free_directory(directory)
    with run_in(node_directory) as (spec, files):
        if adapter_only and spec.adapter is None and not spec.model.module:
            raise UserError(
                "this run trains the whole model and has no adapter; leave out --adapter"
            )
        require_model_files(spec, files)
        if best:
            exported, anchors = best_model(spec, node_directory)
        elif kept is not None:
            exported, anchors = kept_model(spec, node_directory, kept)
        elif result:
            exported, anchors = result_model(spec, node_directory, result)
        else:
            exported, anchors = current_model(spec, node_directory, newest=newest)
        task = open_task(spec, files)
        exported = replace(exported, scale=Scale.of_run(spec))
        # `held_out` is the card's text on the held-out loss: a stored score, or why there is none.
        # It is None if the loss can still be measured.
        held_out = _stored_evaluation(node_directory, exported, anchors) or _why_not_evaluated(task)
        outcome = _outcome(node_directory, exported, anchors, held_out)
        warnings = write_export(
            node_directory,
            task,
            anchors,
            directory,
            outcome,
            precision,
            adapter_only=adapter_only,
            gguf=gguf,
        )
        if held_out is None and evaluates:
            tell(f"{directory} is written; evaluating it for its card, which --no-evaluate skips")
            held_out = _evaluate_for_card(task, anchors, directory / CARD_FILE, device)
        return replace(exported, warnings=tuple(warnings), held_out=held_out or NOT_EVALUATED)


def write_export(
    node_directory: Path,
    task: Task,
    anchors: Sequence[Vector],
    directory: Path,
    outcome: Outcome,
    precision: Precision = "float32",
    *,
    adapter_only: bool = False,
    gguf: str | None = None,
    show: ShowProgress = progress_bar,
) -> list[str]:
    """Writes these weights and their card to `directory`, and returns warnings for the user.

    An export of the same run that is there already stays whole until the new one is complete.
    """
    spec = task.spec
    system, system_warnings = _system_message(task)
    with _writing(task, directory, show) as folder:
        # The size of a merged base is checked when its writer reports it.
        if adapter_only or not spec.adapter:
            num_bytes = sum(map(len, anchors)) * _bytes_per_value(precision, gguf)
            _require_space(folder, directory, round(num_bytes))
        if gguf:
            stem = run_of(node_directory).local_name if spec.name == OWN_DATA_NAME else None
            warnings = export_gguf(task, anchors, folder, gguf, system, stem)
        else:
            warnings = task.export(anchors, folder, precision, adapter_only=adapter_only)
        if system:
            (folder / SYSTEM_FILE).write_text(system, encoding="utf-8", newline="")
        write_card(folder, spec, Origin(spec, task.files), outcome, system)
    note_folder(node_directory, directory, outcome.num_merges)
    return [*(warnings or ()), *system_warnings, *_thinking_warnings(task)]


@contextmanager
def _writing(task: Task, directory: Path, showing: ShowProgress) -> Iterator[Path]:
    """Yields the folder that becomes `directory`, and shows the progress of the task's writers."""
    with _atomic_directory(directory) as folder, showing("writing the model") as show:

        def progress(done_bytes: int, total_bytes: int | None) -> None:
            # A writer reports its total before the first byte, in time to check the space.
            if total_bytes and not done_bytes:
                _require_space(folder, directory, total_bytes)
            show(done_bytes, total_bytes)

        task.on_export = progress
        yield folder


def _outcome(
    node_directory: Path, exported: Exported, anchors: Sequence[Vector], held_out: str | None
) -> Outcome:
    """Returns what the model card says about the result of the run."""
    known_members = read_members(node_directory)
    tokens = exported.tokens
    if tokens is None and known_members:
        tokens = known_members.tokens_merged
    return Outcome(
        num_merges=exported.num_merges,
        tokens=tokens,
        held_out=held_out or NOT_EVALUATED,
        members=credited_members(node_directory),
        general=_general_chats(node_directory, exported, anchors),
    )


def _general_chats(
    directory: Path, exported: Exported, anchors: Sequence[Vector]
) -> GeneralChats | None:
    """Returns the peer's result on the general chats, if it has one of exactly these weights.

    Those chats are unrelated to the run's data, and show whether the model has forgotten.
    """
    own = read_general(directory)
    if exported.result and exported.result.summary.general:
        general: GeneralResult | None = exported.result.summary.general
    elif own:
        general = own.result if own.weights == digest_of(anchors) else None
    else:
        known = _evaluated_model(directory, exported, anchors)
        general = read_history(directory).general_of(known) if known else None
    return general_chats_of(general)


def general_chats_of(general: GeneralResult | None) -> GeneralChats | None:
    if general is None:
        return None
    return GeneralChats(losses=general.words, has_forgotten=general.warning is not None)


def _system_message(task: Task) -> tuple[str | None, list[str]]:
    """Returns the export's system message, and a warning if the data has a private one."""
    system = defaults_in(task.asking_tokenizer).system
    private = private_system_message(task.spec, task.conventions)
    if private is None:
        return system, []
    warning = (
        f"your chats have the system message {private!r:.200}. Your data is private, so the export "
        "lacks it; give it when you ask, as with `sample --system`"
    )
    return system, [warning]


def _thinking_warnings(task: Task) -> Iterator[str]:
    """Yields a warning if this peer has seen no chat, and so cannot know how the model thinks."""
    spec = task.spec
    if not (spec.data.source == "own" and spec.traits.marks_answers):
        return
    has_seen_chats = (task.files.root / OWN_CONVENTIONS_FILE).exists()
    if not has_seen_chats and task.tokenizer.chat_template and thinking_off(task.tokenizer).is_off:
        yield (
            "this peer has none of the members' chats, so the export keeps the base's setting for "
            "thinking, which may not be that of the training; export on a member's machine instead"
        )


def require_model_files(spec: RunSpec, files: RunFiles, show: ShowProgress = progress_bar) -> None:
    """Raises UserError unless all of the run's files except the data match their digests.

    The base may be linked to a folder that has changed since the node checked it.
    """
    rows = set(row_files(spec))
    others = (file for file in listed(spec) if file not in rows)
    wanted = [file for file in others if (files.root / file.name).parent != files.data]
    total_bytes = sum(file.num_bytes for file in wanted)
    done_bytes = 0

    def on_read(num_bytes: int) -> None:
        nonlocal done_bytes
        done_bytes += num_bytes
        progress(done_bytes, total_bytes)

    with show("checking the run's files") as progress:
        for file in wanted:
            path = files.root / file.name
            if not (path.is_file() and sha256_of(path, on_read) == file.sha256):
                raise UserError(
                    f"{path} is missing or not the run's; let the node run until its page says "
                    "that it trains"
                )


def _bytes_per_value(precision: Precision, gguf: str | None) -> float:
    """Returns the disk space that one value takes in the checkpoint, and in any GGUF file."""
    gguf_bytes = GGUF_TYPES[gguf].bits / 8 if gguf else 0
    return dtype_of(precision).itemsize + gguf_bytes


def _require_space(folder: Path, directory: Path, needed: int) -> None:
    free = free_disk_bytes(folder)
    if free < needed:
        raise UserError(
            f"the export needs about {decimal(needed)} in {directory}, and {decimal(free)} are "
            f"free; {advice_for_space()}, or choose another place. `p2pdiloco export` needs less "
            "with --dtype bf16, and far less with --adapter if the run trains an adapter"
        )


@contextmanager
def _atomic_directory(directory: Path) -> Iterator[Path]:
    """Yields an empty folder that becomes `directory` if the block succeeds.

    An existing `directory` is filled and not replaced, because it may be a mount point.
    """
    parent = directory if directory.exists() else directory.parent
    try:
        parent.mkdir(parents=True, exist_ok=True)
        with unfinished_export(parent) as unfinished:
            yield unfinished
            # The safetensors library makes its files readable by their owner only.
            for weights in unfinished.rglob("*.safetensors"):
                with suppress(PermissionError):  # FAT and exFAT have no modes
                    # The folder's mode follows the umask, and the mask drops its execute bits.
                    weights.chmod(unfinished.stat().st_mode & 0o666)
            if parent == directory:
                # Old weights go first, so that no interruption leaves a mix of two models.
                for weights in unfinished.glob("*.safetensors"):
                    (directory / weights.name).unlink(missing_ok=True)
                for path in sorted(unfinished.iterdir(), key=lambda each: each.stat().st_size):
                    # The largest file moves last, so that an interrupted export is visibly
                    # incomplete.
                    path.rename(directory / path.name)
            else:
                unfinished.rename(directory)
    except (OSError, SafetensorError) as error:
        raise UserError(
            f"{directory} cannot be written: {error}; make room, or choose another place"
        ) from error


def credited_members(directory: Path) -> tuple[str, ...] | None:
    """Returns the names of the members who joined with --credit and have merged work.

    Only a bootstrap peer knows them, so the result is None for any other directory.
    """
    known_members = read_members(directory)
    if known_members is None:
        return None
    # Gossip, for example, does not count merged tokens by member.
    counts_tokens = any(member.tokens_merged for member in known_members.members)
    names = []
    for member in known_members.members:
        has_contributed = member.tokens_merged or not counts_tokens
        if member.wants_credit and has_contributed and not member.accusation:
            names.append(shown_name(member.peer, member.name))
    return tuple(sorted(names))


def _stored_evaluation(
    directory: Path, exported: Exported, anchors: Sequence[Vector]
) -> str | None:
    """Describes the bootstrap peer's evaluation of exactly these weights, if there is one."""
    if exported.result:
        return exported.result.held_out
    known = _evaluated_model(directory, exported, anchors)
    if known is None:
        return None
    return exported.scale.describe(read_history(directory).fullest_score(known))


def _evaluated_model(
    directory: Path, exported: Exported, anchors: Sequence[Vector]
) -> EvaluatedModel | None:
    """Returns the bootstrap peer's best or last evaluated model, if it has these weights."""
    known = exported.evaluated or describe_best(directory, anchors)
    last = read_history(directory).newest
    if last and not last.is_average and last.digests == exported.digests:
        return known or last
    return known


def _why_not_evaluated(task: Task) -> str | None:
    """Returns why the export will not evaluate the model, or None if it can."""
    spec = task.spec
    assert spec.genesis
    if spec.traits.rolls_out:
        return "not measured; `export --best` has the bootstrap peer's"
    if not spec.shares_data:
        return NO_SHARED_DATA
    frozen = spec.footprint.num_frozen_parameters if spec.footprint else 0
    if frozen + spec.genesis.num_parameters > EVALUATED_PARAMETERS_MAX:
        return "not measured: too slow at this size; `export --best` has the bootstrap peer's"
    if task.files.are_rows_deleted():
        return "not measured, since this node deleted the owner's data at the end of the run"
    if not (task.files.data / HELD_OUT_SHARD).exists():
        return "not measured, since this peer lacks the held-out data"
    return None


def _evaluate_for_card(task: Task, anchors: Sequence[Vector], card: Path, device: str) -> str:
    """Evaluates the model, writes the result into its card, and returns the result in words."""
    try:
        held_out = describe_held_out(task, anchors, device)
        # The card's line is "- **NAME:** VALUE", and its value is replaced.
        placeholder = f"** {NOT_EVALUATED}\n".encode()
        text = card.read_bytes().replace(placeholder, f"** {held_out}\n".encode())
        write_whole(card, text, [])
    except (P2PDilocoError, OSError, RuntimeError) as error:
        return f"{NOT_EVALUATED}, since that has failed: {one_line(error)}"
    return held_out


def compare_with_base(directory: Path, device: str) -> tuple[float, float] | None:
    """Returns the held-out losses of the base and of the bootstrap peer's current model.

    They are those of the standard sample, as in a trial. Returns None if they cannot be measured.
    """
    try:
        with run_in(directory) as (spec, files):
            task = open_task(spec, files)
            if _why_not_evaluated(task):
                return None
            model = _model_to_evaluate(task, device)
            base = _evaluate(task, model, base_model(spec, directory), STANDARD_SAMPLE)
            current = _evaluate(task, model, current_model(spec, directory)[1], STANDARD_SAMPLE)
    except (P2PDilocoError, MemoryError, OSError, RuntimeError) as error:
        logger.warning("warning: the evaluation has failed: %s", one_line(error))
        return None
    return (base.nats_per_token, current.nats_per_token) if base and current else None


def describe_held_out(task: Task, anchors: Sequence[Vector], device: str = "auto") -> str:
    """Evaluates the model on the smallest sample for a result, and returns that in words."""
    try:
        model = _model_to_evaluate(task, device)
        evaluation = _evaluate(task, model, anchors, task.held_out_size().least_result_share)
    except (NoRoom, MemoryError, RuntimeError) as error:
        if not (isinstance(error, NoRoom) or is_out_of_memory(error)):
            raise
        return "not measured, since this machine lacks the memory"
    if evaluation is None:
        return "none, since the run's task has no evaluation"
    accuracy = None if math.isnan(evaluation.accuracy) else evaluation.accuracy
    sample = on_sample(evaluation.num_examples)
    return Scale.of_run(task.spec).on_card(evaluation.nats_per_token, accuracy, sample)


def _model_to_evaluate(task: Task, device: str) -> PreTrainedModel:
    with showing_load():
        return load_to_evaluate(task, place_for_evaluation(task.spec, device))


def _evaluate(
    task: Task, model: PreTrainedModel, anchors: Sequence[Vector], sample_share: float
) -> Score | None:
    set_weights(model, task.spec, anchors)
    with progress_bar("evaluating the model", EXAMPLE) as progress:
        task.evaluation_cache.on_progress = lambda done, total, _: progress(done, total)
        return task.evaluate_once(model, sample_share, digest_of(anchors))
