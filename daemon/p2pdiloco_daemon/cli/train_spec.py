"""Finds the spec file that `p2pdiloco train` means, and writes it the first time.

The same options lead to the same file, and so to the same run, even if its owner has tuned it.
Other options lead to another file.
"""

import argparse
import os
import re
import shlex
import unicodedata
from collections.abc import Collection, Iterator
from contextlib import suppress
from glob import glob
from itertools import count
from pathlib import Path
from typing import Any

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import differences, read_spec_file
from p2pdiloco_daemon.cli.new import (
    SET_BY_OPTIONS,
    add_draft_options,
    described_draft,
    name_from,
    write_draft,
)
from p2pdiloco_daemon.cli.options.settings import COLUMN_KEYS, settings_in, with_settings
from p2pdiloco_daemon.cli.runs.tries import directory_for
from p2pdiloco_daemon.first_peer.directory import EXPORTED_FILE
from p2pdiloco_daemon.first_peer.run_file import owner_key_path, read_owner
from p2pdiloco_daemon.preflight.signing import SIGNED_SPEC_FILE
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver
from p2pdiloco_daemon.system.terminal import say

STEM_CHARS_MAX = 40

_SUBJECT = re.compile(
    r"task|model\.|adapter\.start|end\.|rl\.(code|prompts)"
    r"|data\.(source|paths|eval_paths|dataset$|max_tokens|tokenizer)"
)
"""The keys that say what is trained. Any other may be edited, unless an option sets it."""

_END_OPTIONS = {"end_tokens": "end.tokens", "epochs": "end.epochs"}


def spec_file_for(
    arguments: argparse.Namespace, get_forkserver: GetForkserver = no_forkserver
) -> Path:
    """Returns the first of NAME.toml, NAME-2.toml ... that is missing or describes this run. NAME
    is that of the file that was named, or else that of the data. Raises UserError."""
    named: Path | None = arguments.file
    if not _describes_a_run(arguments):
        if named is None:
            raise UserError(
                "say what to train: p2pdiloco train --model NAME --data FILE, or name a run's "
                "file, as in p2pdiloco train run.toml"
            )
        return _tuned_file(named, arguments)
    if named and named.exists() and read_spec_file(named).model.checkpoint and not arguments.model:
        raise UserError(
            f"{named} fine-tunes a model; give --model and --data for a new run, or resume "
            f"that one: p2pdiloco train {shlex.quote(str(named))}"
        )
    for path in numbered(named or Path(f"{_stem(arguments)}.toml")):
        if _is_free(path):
            break
        if not (reason := _why_other(path, arguments)):
            return path
        say(f"{path} {reason}, and is left alone")
    options = [*settings_in(arguments), *(["end.epochs"] if arguments.epochs else [])]
    return _written(path, *_draft(path, arguments, get_forkserver), options)


def _tuned_file(file: Path, arguments: argparse.Namespace) -> Path:
    """Returns the file, or a copy beside it that has the values of the options."""
    settings: dict[str, Any] = settings_in(arguments)
    settings |= {key: v for name, key in _END_OPTIONS.items() if (v := getattr(arguments, name))}
    if not settings:
        return file
    replaced = set(_END_OPTIONS.values() if settings.keys() & _END_OPTIONS.values() else ())
    if columns := settings.keys() & COLUMN_KEYS:
        replaced.update(COLUMN_KEYS[2:] if columns <= set(COLUMN_KEYS[:2]) else COLUMN_KEYS)
    wanted = with_settings(given := read_spec_file(file), dict.fromkeys(replaced) | settings)
    if wanted.data.completion_column not in (None, given.data.completion_column):
        wanted = with_settings(wanted, {"data.labelled": True} | settings)
    for path in numbered(file):
        if _is_free(path):
            break
        if (found := _spec_in(path)) and _changes(found, wanted).keys() <= {"name"} - {*settings}:
            return path
    draft = wanted.model_copy(update={"name": settings.get("name", name_from(path))})
    note = f"the options change {file}, so this is a new run, and that file is left alone"
    return _written(path, draft, [note], sorted({*settings, *_set_by_options(file)}))


def _written(path: Path, draft: RunSpec, notes: list[str], options: Collection[str]) -> Path:
    write_draft(path, draft, options)
    written = f"wrote {path}, the run's description, and {owner_key_path(path)}, the owner's key"
    for note in notes:
        say(note)
    say(
        f"{written}; keep the key to yourself",
        brief=f"wrote {path} and the owner's key, {owner_key_path(path)}; keep the key to yourself",
    )
    return path


def _is_free(path: Path) -> bool:
    return not (os.path.lexists(path) or os.path.lexists(owner_key_path(path)))


def numbered(path: Path) -> Iterator[Path]:
    """Yields run.toml, run-2.toml, run-3.toml and so on."""
    yield path
    yield from (path.with_stem(f"{path.stem}-{number}") for number in count(2))


def _describes_a_run(arguments: argparse.Namespace) -> bool:
    """Whether an option says what to train, and not only how."""
    add_draft_options(parser := argparse.ArgumentParser())
    unset, tuning = vars(parser.parse_args([])), {*settings_in(arguments), *_END_OPTIONS, "set"}
    return any(vars(arguments)[name] != unset[name] for name in unset.keys() - tuning)


def _draft(
    path: Path, arguments: argparse.Namespace, get_forkserver: GetForkserver = no_forkserver
) -> tuple[RunSpec, list[str]]:
    """Unlike in `new`, a pretrained model gets an adapter by default, and a new one an end."""
    options = argparse.Namespace(**vars(arguments) | {"file": path})
    if options.model:
        options.adapter = options.adapter or "lora"
    elif not (options.data or options.preset):
        raise UserError("say what to train with --model and --data, or leave out the run's options")
    elif not (_names_an_end(options) or options.own_data):
        options.epochs = FINE_TUNING_EPOCHS
    if options.model and not (options.data or options.code or options.prompts):
        raise UserError("--model needs --data: the files or the dataset to learn from")
    return described_draft(options, insists=True, get_forkserver=get_forkserver)


def _names_an_end(arguments: argparse.Namespace) -> bool:
    is_set = settings_in(arguments).keys() & _END_OPTIONS.values()
    return bool(arguments.epochs or arguments.end_tokens or is_set)


def _why_other(path: Path, arguments: argparse.Namespace) -> str | None:
    """Returns None if the file describes the run of the options."""
    if (found := _spec_in(path)) is None:
        return "is no run's description" if path.exists() else "has a key of that name beside it"
    wanted, settings = _draft(path, arguments)[0], settings_in(arguments)
    columns = {key: settings[key] for key in COLUMN_KEYS if key in settings}
    if columns.keys() & COLUMN_KEYS[:2]:  # the data decides the half that is not named
        columns = dict.fromkeys(COLUMN_KEYS[:2], "") | columns
    wanted = with_settings(wanted, columns)
    chosen, fitted = {*settings, *_set_by_options(path)}, set()
    may_be_fitted = found.end.epochs in range(FINE_TUNING_EPOCHS, EPOCHS_MAX + 1)
    if may_be_fitted and arguments.model and not _names_an_end(arguments):
        fitted.add("end.epochs")
    if found.data.prompt_column and found.task == "text" and not wanted.task:
        fitted.add("task")  # to a model without a chat template
    if settings.keys() & COLUMN_KEYS[2:]:
        chosen.update(COLUMN_KEYS)
    changes = [
        text
        for key, text in _changes(found, wanted).items()
        if key in chosen or (_SUBJECT.match(key) and key not in fitted)
    ]
    if bool(found.adapter) != bool(wanted.adapter):
        changes.append(f"it has {'an' if found.adapter else 'no'} adapter")
    if changes:
        return f"describes another run ({'; '.join(changes)})"
    if not owner_key_path(path).exists():
        return None
    directory, _ = directory_for(found, read_owner(path), arguments.dir)
    changed = (directory / EXPORTED_FILE).exists() and changed_data(path, found, directory)
    return f"was trained to its end before {changed} changed" if changed else None


def _spec_in(path: Path) -> RunSpec | None:
    try:
        return read_spec_file(path)
    except UserError:
        if owner_key_path(path).exists() and path.exists():
            raise  # a mistake in an edited spec must not start a second run
        return None


def _changes(found: RunSpec, wanted: RunSpec) -> dict[str, str]:
    """Returns a sentence for each key in which the two runs would differ."""
    sentences = differences(with_defaults(found), with_defaults(wanted), ("it has", "now"))
    return {each.partition(":")[0]: each for each in sentences}


def _set_by_options(path: Path) -> list[str]:
    text = path.read_text(encoding="utf-8", errors="replace")
    return text.partition(SET_BY_OPTIONS)[2].partition("\n")[0].split()


def changed_data(file: Path, draft: RunSpec, first_peer: Path) -> Path | None:
    """Returns a data file that was written after the run was signed, and is none of `train`'s."""
    ours = re.compile(rf"\.|{re.escape(file.stem)}(-\d+)?(\.toml$|\.key$|-model)")
    with suppress(OSError):  # it is not signed yet, or the data has gone
        signed_at = (first_peer / SIGNED_SPEC_FILE).stat().st_mtime
        for name in (*draft.data.paths, *draft.data.eval_paths):
            found = glob(os.path.expanduser(name), root_dir=file.parent, recursive=True) or [name]
            for root in (file.parent / os.path.expanduser(each) for each in found):
                for path in root.rglob("*") if root.is_dir() else [root]:
                    is_ours = any(map(ours.match, path.relative_to(root).parts))
                    if path.is_file() and path.stat().st_mtime > signed_at and not is_ours:
                        return path
    return None


def _stem(arguments: argparse.Namespace) -> str:
    """Names a run after what it learns from."""
    source = next(iter(arguments.data), None) or arguments.prompts or arguments.code or ""
    name = Path(os.path.abspath(os.path.expanduser(source))).name if source else ""
    plain = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode()
    words = re.findall("[a-z0-9]+", plain.lower().partition(".")[0])
    return "-".join(words)[:STEM_CHARS_MAX].strip("-") or "run"
