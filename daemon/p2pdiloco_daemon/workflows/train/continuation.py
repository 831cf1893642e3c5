"""Expands `train --from RUN` into options that name that run's result, settings and invitees.

The result is exported beside the new spec file, and becomes `--model`. If the new run can go on
with the earlier adapter, only that is exported, so that both runs have the same base. A repeated
command finds the export again, and therefore resumes. The export does not depend on the earlier
run's directory.

Settings carry over in two steps. `_chosen_settings` finds those that the owner has chosen, and
`_still_holds` keeps those of them that suit the new run's task, method and data.
"""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pdiloco.data.paths import shown
from p2pdiloco.display import printable
from p2pdiloco.errors import P2PDilocoError, UserError
from p2pdiloco.models.earlier import ADAPTER_CONFIG
from p2pdiloco.recipes.current import rl_rate, width_in
from p2pdiloco.recipes.drafts import EPOCHS_MAX, FINE_TUNING_EPOCHS, fine_tuning, for_task
from p2pdiloco.recipes.resolve import settings_of
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco.spec.files import base_files, sha256_of
from p2pdiloco.spec.signed import SignedSpec
from p2pdiloco.spec.toml import flatten
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.bootstrap_peer.files.people import PLACEHOLDER_PREFIX
from p2pdiloco_daemon.owner.drafting.locations import data_of, eval_paths_of
from p2pdiloco_daemon.owner.drafting.options import COLUMN_KEYS, END_KEYS, DraftOptions
from p2pdiloco_daemon.owner.drafting.spec_file import keys_set_by_options
from p2pdiloco_daemon.owner.preflight.input_record import training_files
from p2pdiloco_daemon.owner.preflight.signing import with_unsigned_keys
from p2pdiloco_daemon.owner.run_file import given_keys
from p2pdiloco_daemon.storage.exports import exports_of, known_exports
from p2pdiloco_daemon.storage.local_runs import LocalPeer, LocalRun, Need, NoRunError, named_run
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.processes.command import CLI_MODULE
from p2pdiloco_daemon.system.processes.parent_death import bound_command
from p2pdiloco_daemon.system.terminal import say
from p2pdiloco_daemon.workflows.export.freshness import (
    newest_peer,
    result_merges,
    saved_progress,
    signed_spec_of,
)
from p2pdiloco_daemon.workflows.train.model_folder import is_free, numbered
from p2pdiloco_daemon.workflows.train.options import TrainOptions

_RATE = "inner.learning_rate"

_NOT_COPIED = (
    *("name", "task", "model", "adapter.start", "rl.code", "rl.prompts", *END_KEYS),
    *("data.source", "data.paths", "data.eval_paths", "data.dataset"),
    *("data.tokenizer", "data.chat_template"),
)
"""The keys and tables that are never copied as settings. They come with the earlier result, are
carried over as options, or name a file."""


@dataclass(frozen=True, slots=True)
class EarlierSettings:
    """The signed spec of the earlier run, and what its owner's machine knows beside it."""

    spec: RunSpec
    folder: Path | None = None
    """The folder of its spec file, or None on a member's machine, where its paths mean nothing."""
    in_file: Collection[str] = ()
    """The keys of the recipe that the spec file has set."""
    by_options: Collection[str] = ()
    """The keys that the command's options had set when the spec file was written."""

    @property
    def data(self) -> tuple[str, ...]:
        """The run's files or its dataset, as `--data` would name them in the working directory."""
        dataset = self.spec.data.dataset
        if dataset and self.folder and not (self.folder / dataset).exists():
            return (dataset,)
        return self.paths([dataset, *self.spec.data.paths])

    def paths(self, names: Iterable[str | None]) -> tuple[str, ...]:
        """Returns the run's paths as they are seen from the working directory."""
        if self.folder is None:
            return ()
        return tuple(_from_here(self.folder, name) for name in names if name)


def continued(options: TrainOptions, wanted: str) -> TrainOptions:
    """Returns the options that go on from the result of the run `wanted`. Raises UserError."""
    if options.draft.model or options.draft.preset:
        raise UserError("--from names the model to start from; leave out --model and --preset")
    run = _earlier_run(wanted)
    source = newest_peer(run)
    signed = _require_result(source, run)
    earlier = _settings_of(run, signed)
    invitees = options.invitees or _named_people(run, signed)
    draft = inherit(options.draft, earlier)
    _require_data(draft, run)
    start = _exported(source, run, _takes_adapter(draft, signed.spec), options.file)
    draft = replace(draft, base=_unchanged_base(earlier))
    awaits_invites = bool(invitees) and not signed.spec.sync.gossips
    draft = replace(
        draft, model=str(start), expects_friends=draft.expects_friends or awaits_invites
    )
    rows = {
        "from": _origin(run, draft, options.draft),
        "earlier": _earlier_data(run, earlier, draft),
    }
    return replace(options, draft=draft, invitees=invitees, summary_rows=rows)


def inherit(given: DraftOptions, earlier: EarlierSettings) -> DraftOptions:
    """Returns the options with the earlier run's in place of those that are not given.

    What the owner chose carries over, unless the command chooses anew. What was fitted to the model
    or the data is fitted again, unless that stays the same.
    """
    spec = earlier.spec
    has_same_data = not (given.data or given.is_rl) or (given.is_rl and spec.rl is not None)
    options = replace(given, adapter=given.adapter or ("lora" if spec.adapter else "none"))
    if has_same_data:
        options = _with_sources(options, earlier)
    is_task_of_package = ":" in (spec.task or "")  # Such a task cannot be guessed from new data.
    if has_same_data or is_task_of_package:
        options = replace(options, task=options.task or spec.task)
    if not options.is_rl:
        options = replace(options, own_data=options.own_data or spec.data.source == "own")
    if not (options.eval_data or options.is_rl or options.own_data):
        options = replace(options, eval_data=earlier.paths(spec.data.eval_paths))
    if not options.names_an_end and options.is_rl == bool(spec.rl):
        # Epochs in this range may have been chosen for the old data's size, and not by the owner.
        is_fitted = spec.end.epochs in range(FINE_TUNING_EPOCHS, EPOCHS_MAX + 1)
        is_refitted = is_fitted and not has_same_data and "end.epochs" not in earlier.by_options
        epochs = None if is_refitted else spec.end.epochs
        options = replace(options, epochs=epochs, end_tokens=spec.end.tokens)
    settings = {
        key: value
        for key, value in _chosen_settings(earlier).items()
        if _still_holds(key, options, earlier, has_same_data)
    }
    return replace(options, settings={**settings, **given.settings})


def who_gets_data(spec: RunSpec, invitees: tuple[str, ...]) -> str:
    """Returns the summary's words on who can read what the run learns from."""
    people = printable(", ".join(invitees))
    if spec.data.source == "own":
        return f"{people}: the model, but none of your data"
    return f"{people}: the data and the model, as does anybody whom you invite later"


def _earlier_run(wanted: str) -> LocalRun:
    try:
        run = named_run(wanted)
    except NoRunError as error:
        advice = f". To start from a model's folder, use --model {shlex.quote(wanted)}"
        raise UserError(f"--from: {error}{advice if os.path.isdir(wanted) else ''}") from error
    if run.is_removed or run.is_partly_removed:
        folders = [each for each in exports_of(run, known_exports()) if each.folder]
        kept = f"; --model starts from an export: {', '.join(each.words for each in folders)}"
        raise UserError(
            f"--from: {run.label} was removed{kept if folders else ''}. A run that was started "
            "from it resumes with `p2pdiloco train FILE`"
        )
    return run


def _require_result(source: LocalPeer, run: LocalRun) -> SignedSpec:
    """Returns the run's spec. Raises UserError unless the run has ended with a model."""
    signed = signed_spec_of(source)
    if signed and signed.spec.model.module:
        raise UserError(
            f"--from: {run.label} is a script's run, whose model only that script builds"
        )
    saved = saved_progress(source, run)
    if signed and saved.has_model and saved.is_at_end:
        return signed
    if source.is_running:
        advice = "wait until it has ended"
    elif run.spec_file:
        advice = f"resume it with `p2pdiloco train {shlex.quote(str(run.spec_file))}`"
    else:
        advice = f"resume it with `p2pdiloco join --run {run.label}`"
    if run.spec_file:
        advice += f", or end it early with `p2pdiloco finish --run {run.label}`"
    raise UserError(f"--from: {run.label} has no result yet ({saved.words}); {advice}")


def _settings_of(run: LocalRun, signed: SignedSpec) -> EarlierSettings:
    owners = run.peer(Need.BOOTSTRAP_PEER)
    file = run.spec_file
    if not (owners and file):
        return EarlierSettings(signed.spec)
    by_options: list[str] = []
    with suppress(OSError):  # The file is the user's, and may be gone.
        by_options = keys_set_by_options(file)
    spec = with_unsigned_keys(signed.spec, owners.directory)
    return EarlierSettings(spec, file.parent, given_keys(owners.directory), by_options)


def _named_people(run: LocalRun, signed: SignedSpec) -> tuple[str, ...]:
    """Returns whom the owner has invited by name, and has neither revoked nor left out since."""
    owners = run.peer(Need.BOOTSTRAP_PEER)
    if owners is None:
        return ()
    files = OwnerFiles(owners.directory, signed)
    people = files.people()
    invited = people.run(signed.membership_id) if people else None
    names = files.invitees()
    if invited:
        names = tuple(each.name for each in invited.invites.values() if each.is_offered)
    named = (name for name in names if not re.fullmatch(rf"{PLACEHOLDER_PREFIX}\d+", name))
    return tuple({name.casefold(): name for name in named}.values())


def _require_data(draft: DraftOptions, run: LocalRun) -> None:
    """Reports missing data before the export, which takes a while. Raises UserError."""
    if not (draft.data or draft.code):
        raise UserError(
            f"--from: this machine has no files that {run.label} has learnt from; name the data "
            "with --data, or the rewards with --code"
        )
    try:
        data_of(draft.data, None, is_own=draft.own_data)
        eval_paths_of(draft.eval_data, None)
    except UserError as error:
        raise UserError(f"{error}; data that is not given is that of {run.label}") from error


def _takes_adapter(draft: DraftOptions, spec: RunSpec) -> bool:
    """Returns whether the new run can go on with the earlier adapter, or needs it merged."""
    if not (spec.adapter and draft.adapter == "lora") or spec.traits.classifies_images:
        return False
    return bool(draft.settings.get("adapter.rank", spec.adapter.rank) == spec.adapter.rank)


def _exported(source: LocalPeer, run: LocalRun, is_adapter: bool, file: Path | None) -> Path:
    """Returns the folder that has the run's result, and writes it unless it is there.

    Members see the folder's name, so it has the run's name as they know it.
    """
    num_merges = result_merges(source, run)
    exports = exports_of(run, known_exports(source.directory))
    with_result = [each.folder for each in exports if each.num_merges == num_merges]
    first = (file.parent if file else Path()) / f"{run.name}-{'adapter' if is_adapter else 'model'}"
    for folder in numbered(first):
        is_of_kind = (folder / ADAPTER_CONFIG).exists() == is_adapter
        if folder.resolve() in with_result and is_of_kind and any(folder.glob("*.safetensors")):
            return folder
        if is_free(folder):
            break
    say(f"writing the result of {run.label} to {folder} ...", file=sys.stderr)
    flags = [f"--from={source.directory}", *(["--adapter"] if is_adapter else [])]
    command = bound_command(CLI_MODULE, "export", str(folder.absolute()), *flags)
    child = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    said = child.stderr.decode(errors="replace").strip()
    if child.returncode:
        cause = said.rpartition("p2pdiloco: ")[2] or f"status {child.returncode}"
        raise P2PDilocoError(f"the result of {run.label} cannot be written: {cause}")
    for line in said.splitlines():
        if line.startswith("warning: "):
            say(line, file=sys.stderr)
    return folder


def _unchanged_base(earlier: EarlierSettings) -> str | None:
    """Returns the owner's folder with the adapter's base, if it still has the run's weights.

    Otherwise the base is the one that the exported adapter names or carries.
    """
    base = base_files(earlier.spec)
    if base.hub or not base.files:
        return None
    for folder in earlier.paths([earlier.spec.model.checkpoint]):
        root = Path(os.path.expanduser(folder))
        with suppress(OSError):
            if all(sha256_of(root / f.name.removeprefix("base/")) == f.sha256 for f in base.files):
                return folder
    return None


def _origin(run: LocalRun, draft: DraftOptions, given: DraftOptions) -> str:
    """Names the earlier run, and the settings of the training that are taken from it."""
    taken = {key: value for key, value in draft.tuning.items() if key not in given.tuning}
    words = ", ".join(f"{key}={taken[key]}" for key in taken if not key.startswith("data."))
    return printable(f"the result of {run.label}" + (f", with its {words}" if words else ""))


def _earlier_data(run: LocalRun, earlier: EarlierSettings, draft: DraftOptions) -> str:
    """Says whether the new run repeats the data that the earlier one has learnt from."""
    forgets = "so the model will forget what the new data does not repeat"
    if earlier.spec.rl:
        prompts = earlier.paths([earlier.spec.rl.prompts])
        is_repeated = draft.is_rl and prompts == tuple(filter(None, [draft.prompts]))
        left_out = [] if is_repeated else list(prompts or ["the task"])
    elif earlier.data:
        kept = _files_of(draft.data, earlier.spec)
        # A name is repeated if it is given again, or if it has files and all of them are kept.
        left_out = [
            name
            for name in earlier.data
            if name not in draft.data and not (set() < _files_of([name], earlier.spec) <= kept)
        ]
    else:
        return f"the data of {run.label} is left out, {forgets}"
    if not left_out:
        return f"the data of {run.label} is trained on again"
    names = private(", ".join(map(shown, left_out)))
    return f"data of {run.label} is left out ({names}), {forgets}"


def _files_of(names: tuple[str, ...] | list[str], spec: RunSpec) -> set[Path]:
    """Returns the files that a run like `spec` would read for these values of `--data`."""
    data = spec.data.model_copy(update={"paths": tuple(names), "dataset": None})
    files = training_files(spec.model_copy(update={"data": data}), Path(), lambda _: True)
    return {file.resolve() for file in files}


def _with_sources(options: DraftOptions, earlier: EarlierSettings) -> DraftOptions:
    rl = earlier.spec.rl
    if rl is None:
        return replace(options, data=earlier.data)
    code = options.code or next(iter(earlier.paths([rl.code])), None)
    prompts = options.prompts or next(iter(earlier.paths([rl.prompts])), None)
    return replace(options, code=code, prompts=prompts)


def _chosen_settings(earlier: EarlierSettings) -> dict[str, Any]:
    """Returns the values that the run does not have from a default or a recipe."""
    spec = earlier.spec
    values = flatten(spec.model_dump(mode="json", exclude={"genesis"}))
    undefaulted = flatten(spec.model_dump(mode="json", exclude={"genesis"}, exclude_defaults=True))
    outside_recipe = undefaulted.keys() - settings_of(spec).keys()
    # Drafting fills in the rate and the targets, so the file does not show who has chosen them.
    keys = {*outside_recipe, *earlier.in_file} - {_RATE, "adapter.targets"}
    keys.update(earlier.by_options)
    if spec.model.checkpoint and spec.inner.learning_rate != _default_rate(spec):
        keys.add(_RATE)
    return {
        key: values[key]
        for key in sorted(keys)
        if values.get(key) is not None and not {key, key.partition(".")[0]} & {*_NOT_COPIED}
    }


def _default_rate(spec: RunSpec) -> float:
    width = width_in(spec.genesis.config or {}) if spec.genesis else None
    if spec.rl:
        return rl_rate(width, has_adapter=spec.adapter is not None)
    draft = fine_tuning(spec.name, "base", DataSpec(), spec.adapter, width=width)
    return for_task(draft, spec.task).inner.learning_rate


def _still_holds(
    key: str, options: DraftOptions, earlier: EarlierSettings, has_same_data: bool
) -> bool:
    """Returns whether the earlier value of a key suits the new run's task, method and data."""
    spec = earlier.spec
    has_same_task = (
        options.is_rl if spec.rl else not options.is_rl and options.task in (None, spec.task)
    )
    has_same_method = (options.adapter == "lora") == bool(spec.adapter)
    match key.partition(".")[0]:
        case "adapter":
            return has_same_method
        case "data" if key in COLUMN_KEYS and options.columns:
            return False
        case "data" if has_same_data or key == "data.system":
            return has_same_task or key == "data.system"
        case "data":  # New data takes over only what options have set, if its file type allows.
            has_same_form = bool(_suffixes(options.data) & _suffixes(earlier.data))
            is_about_form = key != "data.sequence_length"
            return key in earlier.by_options and (has_same_form or not is_about_form)
        case "task_options":
            return options.task == spec.task
    return key == "seed" or (has_same_task and has_same_method)


def _suffixes(paths: Iterable[str]) -> set[str]:
    return {os.path.splitext(path)[1] for path in paths}


def _from_here(folder: Path, name: str) -> str:
    return name if name.startswith(("/", "~")) else os.path.relpath(folder / name)
