"""Finds the spec file that a `p2pdiloco train` command refers to, or writes it the first time.

The same options lead to the same file, and so resume the same run, even if the owner has edited the
file's hyperparameters. Different options lead to a different file, and so do the same options once
the data or the base that they name has changed.

There are two cases. Options that say what to train, such as `--model`, are turned into a draft,
which is compared with the existing files. Options such as `--lr` only tune the run in a named file,
and lead to a numbered copy of it. In both comparisons, `is_open` names the keys whose values may
differ without making it another run.
"""

import os
import re
import shlex
import unicodedata
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS
from p2pdiloco.recipes.sameness import run_changes
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.task import data_task_names
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import MembersFile, read_members
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OWNER_NAME, OwnerFiles
from p2pdiloco_daemon.owner.drafting.options import (
    END_KEYS,
    DraftOptions,
    excluded_columns,
    shapes_with,
    with_settings,
)
from p2pdiloco_daemon.owner.drafting.run_draft import draft_run
from p2pdiloco_daemon.owner.drafting.spec_file import keys_set_by_options, write_draft
from p2pdiloco_daemon.owner.preflight.input_record import changed_input
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.owner.run_file import (
    directory_for,
    inherit_invites,
    owner_key_path,
    read_owner,
)
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.storage.files import logging_store_errors, read_json
from p2pdiloco_daemon.storage.layout import SPEC_FILE, is_in_use
from p2pdiloco_daemon.storage.local_runs import OWN_DATA_NAME, name_from, run_of
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver
from p2pdiloco_daemon.system.terminal import Detail, say
from p2pdiloco_daemon.upgrade.local_files import record_inputs
from p2pdiloco_daemon.upgrade.run_file import current_keys, read_run_file
from p2pdiloco_daemon.workflows.export.freshness import saved_progress
from p2pdiloco_daemon.workflows.train.model_folder import ExportNote, numbered
from p2pdiloco_daemon.workflows.train.options import TrainOptions

STEM_CHARS_MAX = 40
"""The longest file name, without number and suffix, that is derived from the name of the data."""

_SUBJECT = re.compile(
    r"task$|model\.|adapter\.start|end\.|rl\.(code|prompts)"
    r"|data\.(source|paths|eval_paths|dataset$|max_tokens|tokenizer)"
)
"""Matches the spec keys that say what is trained, which must agree with the options.

The owner may edit any other key in the file, unless an option sets that key.
"""


@dataclass(frozen=True, slots=True)
class _OutdatedRun:
    """A signed run whose spec file suits the options, but whose inputs have changed."""

    file: Path
    directory: Path
    change: str


def spec_file_for(options: TrainOptions, get_forkserver: GetForkserver = no_forkserver) -> Path:
    """Returns the spec file of the run that the options describe, and writes it if it is new.

    The file is the first of NAME.toml, NAME-2.toml and so on that describes this run or does not
    exist yet. NAME comes from the FILE argument, or else from the name of the data. Raises
    UserError.
    """
    if options.draft.describes_a_run:
        return _described_file(options, get_forkserver)
    if options.file is None:
        raise UserError(
            "say what to train: p2pdiloco train --model NAME --data FILE, or name a run's "
            "file, as in p2pdiloco train run.toml"
        )
    return _tuned_file(options.file, options)


def leaves_length_open(file: Path, options: DraftOptions) -> bool:
    """Returns whether the length in `file` is the choice of `train`, not the owner's."""
    given = {*options.settings, *keys_set_by_options(file)}
    return options.describes_a_run and "data.sequence_length" not in given


def _described_file(command: TrainOptions, get_forkserver: GetForkserver) -> Path:
    """Finds or writes the spec file for options that say what to train, such as `--model`."""
    named = command.file
    options = command.draft
    in_file = read_spec_file(named, current_keys) if named and named.exists() else None
    if in_file and in_file.model.checkpoint and not options.model:
        raise UserError(
            f"{named} fine-tunes a model; give --model and --data for a new run, or resume "
            f"that one: p2pdiloco train {shlex.quote(str(named))}"
        )
    given = list(options.settings)  # The keys that the owner has set, without the defaults below.
    if options.epochs:
        given.append("end.epochs")
    options = _with_defaults_of_train(options)
    outdated = None  # Only the last one matters, because it has taken the place of any others.
    for path in numbered(named or Path(f"{_stem(options)}.toml")):
        if _is_free(path):
            break
        reason = _why_other(path, options)
        if reason:
            say(f"{path} {reason}, and is left alone")
            continue
        outdated = _outdated(path, command.peer.dir)
        if outdated is None:
            return path
    if outdated:
        _leave_behind(outdated, path, command)
    draft, notes = draft_run(options, path, must_settle=True, get_forkserver=get_forkserver)
    # The run's name reaches the members, so it must not come from the name of private data.
    is_named_after_data = re.fullmatch(rf"{_stem(options)}(-\d+)*", path.stem)
    if options.own_data and is_named_after_data and "name" not in options.settings:
        draft = draft.model_copy(update={"name": OWN_DATA_NAME})
    return _written(path, draft, notes, given, command)


def _tuned_file(file: Path, command: TrainOptions) -> Path:
    """Returns the spec file for a FILE argument with options that only tune it, such as `--lr`.

    That is `file` itself if the options change nothing. Otherwise it is a numbered copy with the
    options' values, which is written unless it exists.
    """
    options = command.draft
    original = read_run_file(file)
    settings = options.tuning
    if not settings:
        return file
    replaced_ends = END_KEYS if options.names_an_end else ()
    replaced = [*replaced_ends, *excluded_columns(options.columns)]
    # A value of None clears the keys that conflict with the new end or columns.
    wanted = with_settings(original, dict.fromkeys(replaced) | settings)
    if wanted.data.completion_column not in (None, original.data.completion_column):
        wanted = with_settings(wanted, {"data.labelled": True} | settings)
    open_keys = {"name"} - settings.keys()
    for path in numbered(file):
        if _is_free(path):
            break
        found = _spec_in(path)
        if found and not run_changes(found, wanted, is_open=lambda key: key in open_keys):
            return path
    name = original.name if original.data.source == "own" else name_from(path)
    draft = wanted.model_copy(update={"name": settings.get("name", name)})
    note = f"the options change {file}, so this is a new run, and that file is left alone"
    return _written(path, draft, [note], sorted({*settings, *keys_set_by_options(file)}), command)


def _written(
    path: Path, draft: RunSpec, notes: list[str], options: Collection[str], command: TrainOptions
) -> Path:
    """Writes the draft and the owner's key, prints the notes, and returns `path`.

    `options` lists the spec keys that were set by options.
    """
    earlier = inherit_invites(path, draft, command.invitees, command.peer.dir)
    write_draft(path, draft, options, owner=earlier.owner if earlier else None)
    if earlier:
        say(f"the invites of your last try still admit {', '.join(earlier.names)} to this run")
    written = f"wrote {path}, the run's description, and {owner_key_path(path)}, the owner's key"
    for note in notes:
        say(Detail(private(note)) if isinstance(note, Detail) else private(note))
    say(
        f"{written}; keep the key to yourself",
        brief=f"wrote {path} and the owner's key, {owner_key_path(path)}; keep the key to yourself",
    )
    return path


def _is_free(path: Path) -> bool:
    """Returns whether neither the spec file nor an owner's key for it exists."""
    return not (os.path.lexists(path) or os.path.lexists(owner_key_path(path)))


def _with_defaults_of_train(options: DraftOptions) -> DraftOptions:
    """Applies the defaults in which `train` differs from `new`.

    A pretrained model gets a LoRA adapter, and the run of a new model gets an end. Raises UserError
    if the options do not say what to learn from.
    """
    if options.model:
        if not (options.data or options.code or options.prompts):
            raise UserError("--model needs --data: the files or the dataset to learn from")
        return replace(options, adapter=options.adapter or "lora")
    if not (options.data or options.preset):
        raise UserError("say what to train with --model and --data, or leave out the run's options")
    if options.names_an_end or not options.allows_default_end:
        return options
    return replace(options, epochs=FINE_TUNING_EPOCHS)


def _why_other(path: Path, options: DraftOptions) -> str | None:
    """Returns why the file cannot be used for these options, or None if it describes their run."""
    found = _spec_in(path)
    if found is None:
        return "is no run's description" if path.exists() else "has a key of that name beside it"
    changes = _changes_by_options(path, found, options)
    return f"describes another run ({'; '.join(changes)})" if changes else None


def _outdated(path: Path, named_directory: Path | None) -> _OutdatedRun | None:
    """Returns the file's run if it was signed with other data or another base than it names."""
    draft = read_run_file(path)
    if not owner_key_path(path).exists():
        return None
    directory, _ = directory_for(draft, read_owner(path), named_directory)
    if not (directory / SPEC_FILE).exists():
        return None
    base = path.absolute().parent
    with logging_store_errors():
        record_inputs(draft, base, directory)
    change = changed_input(with_defaults(draft), base, directory, asks_hub=True)
    return _OutdatedRun(path, directory, change) if change else None


def _leave_behind(run: _OutdatedRun, new_file: Path, options: TrainOptions) -> None:
    """Says that a new run takes the place of `run`. Raises UserError if that may waste work."""
    what = f"{run.change} since the run of {run.file} was signed"
    if _is_delivered(run.directory) or not _may_have_trained(run.directory):
        say(f"{what}, so this is a new run; the old one is kept, and earlier invites belong to it")
        return
    raise UserError(
        f"{what}, and that run is unfinished.\n"
        f"To resume it:\n  {options.command_for(run.file, describes_run=False)}\n"
        "To start a new run with new invites, and keep the old one:\n"
        f"  {options.command_for(new_file, describes_run=True)}"
    )


def _is_delivered(directory: Path) -> bool:
    """Returns whether `train` has exported the run's model, and the run was not extended since."""
    note = read_json(directory / EXPORTED_FILE, ExportNote)
    if not (note and note.is_done):
        return False
    run = run_of(directory)
    with suppress(UserError):  # The peer reports the damage in its directory when it starts.
        return any(saved_progress(peer, run).is_at_end for peer in run.peers)
    return False


def _may_have_trained(directory: Path) -> bool:
    """Returns False only if this machine knows that nobody has trained in the run.

    Once any other member was admitted, it cannot know. That member may have passed the run on to
    further ones, and they may train while the owner is away.
    """
    signed = read_signed_spec(directory)
    if signed is None:
        return False
    run = run_of(directory)
    if is_in_use(directory) or any(saved_progress(peer, run).num_merges for peer in run.peers):
        return True
    known = read_members(directory) or MembersFile()
    members = [each for each in known.members if each.is_member and not each.is_relay]
    if any(each.invite_name != OWNER_NAME for each in members):
        return True
    waits = signed.spec.sync.wait_for > 1 and not OwnerFiles(directory, signed).orders().has_start
    return not waits and any(each.last_seen for each in members)


def _changes_by_options(path: Path, found: RunSpec, options: DraftOptions) -> list[str]:
    """Returns how the file's spec `found` differs from the options, in the keys they decide."""
    wanted, _ = draft_run(options, path)
    if options.columns:  # The data decides the columns that are not named, so any name will do.
        unnamed = dict.fromkeys(shapes_with(options.columns)[0], "any")
        wanted = with_settings(wanted, unnamed | options.columns)
    chosen = {*options.settings, *excluded_columns(options.columns)}
    fitted = _fitted_to_data(found, wanted, options)

    def is_open(key: str) -> bool:
        return key not in chosen and (key in fitted or not _SUBJECT.match(key))

    return run_changes(found, wanted, given_earlier=keys_set_by_options(path), is_open=is_open)


def _fitted_to_data(found: RunSpec, wanted: RunSpec, options: DraftOptions) -> set[str]:
    """Returns the keys of `_SUBJECT` whose values in the file may have been fitted to the data.

    When the file was written, drafting read the data, and may have changed the epochs or the task
    to suit it. The draft `wanted` was not fitted in that way, so a difference in these keys does
    not mean a different run.
    """
    fitted = set()
    may_be_fitted = found.end.epochs in range(FINE_TUNING_EPOCHS, EPOCHS_MAX + 1)
    if may_be_fitted and (options.model or options.own_data) and not options.names_an_end:
        fitted.add("end.epochs")
    has_no_end = not (found.end.tokens or found.end.epochs)
    may_be_default = options.expects_friends and not (options.model and options.names_an_end)
    has_default_end = may_be_default and wanted.end.epochs == FINE_TUNING_EPOCHS
    if has_no_end and options.own_data and has_default_end:
        fitted.add("end.epochs")  # The file was written before friends were expected.
    learns_rows_as_text = found.data.prompt_column and found.traits.packs_documents
    if learns_rows_as_text and found.task in data_task_names() and not wanted.task:
        fitted.add("task")  # Rows are learnt as text by a model without a chat template.
    if found.traits.takes_pictures and found.data.dataset and not wanted.task:
        fitted.add("task")  # The hub is not asked again whether the dataset has pictures.
    return fitted


def _spec_in(path: Path) -> RunSpec | None:
    """Returns the spec in the file, or None if the file is missing or is not a run spec.

    Raises UserError if an invalid file has an owner's key beside it.
    """
    try:
        return read_spec_file(path, current_keys)
    except UserError:
        if owner_key_path(path).exists() and path.exists():
            raise  # A mistake in an edited spec must not start a second run.
        return None


def _stem(options: DraftOptions) -> str:
    """Derives the name of a spec file from the run's data, prompts or code."""
    source = next(iter(options.data), None) or options.prompts or options.code or ""
    name = Path(os.path.abspath(os.path.expanduser(source))).name if source else ""
    plain = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode()
    words = re.findall("[a-z0-9]+", plain.lower().partition(".")[0])
    return "-".join(words)[:STEM_CHARS_MAX].strip("-") or "run"
