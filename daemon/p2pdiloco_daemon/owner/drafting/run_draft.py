"""Drafts the run that the options of `new` or `train` describe, and completes it for the check.

The model and the data are each inspected once, which takes neither weights nor torch. Only the last
step, in which a child process tokenizes a sample, loads transformers.
"""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from rich.filesize import decimal
from safetensors import SafetensorError

from p2pdiloco.data.paths import locate
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.recipes import draft_warnings, with_defaults
from p2pdiloco.recipes.current import width_in
from p2pdiloco.recipes.drafts import fine_tuning, sequence_length_for
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco_daemon.owner.drafting.choices import (
    TEXT_ALONE,
    choose_draft,
    described_run,
    fixed_keys,
    refuse_contradictions,
    with_implied,
)
from p2pdiloco_daemon.owner.drafting.data_facts import inspect_data, survey_tokens
from p2pdiloco_daemon.owner.drafting.facts import Merge
from p2pdiloco_daemon.owner.drafting.model_facts import (
    inspect_checkpoint,
    inspect_model,
    read_config,
)
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.storage.files import locked_scratch, remove_killed_scratch
from p2pdiloco_daemon.storage.local_runs import name_from
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver
from p2pdiloco_daemon.system.sensors import free_host_bytes
from p2pdiloco_daemon.system.terminal import warn

_UNFINISHED = ".p2pdiloco-merging-"
"""The prefix of the temporary folder in which an adapter is merged into its base model."""


def draft_run(
    options: DraftOptions,
    file: Path,
    *,
    must_settle: bool = False,
    get_forkserver: GetForkserver = no_forkserver,
) -> tuple[RunSpec, list[str]]:
    """Returns the draft for `file`, and notes that tell the owner what was chosen for them.

    If the file exists, the caller only compares the draft with it, so the draft is not fitted to
    the data. `must_settle` is for a draft that will be trained unread: the owner is asked about
    unclear columns, and a model or data that cannot be read is an error. Otherwise those give
    notes, and the owner completes the file. If `--model` is the output of an earlier training,
    this may write a merged model beside `file`. Raises UserError.
    """
    options = with_implied(options)
    refuse_contradictions(options)
    name = name_from(file)
    model = inspect_model(options, file.parent, must_settle=must_settle)
    data = inspect_data(options, model, file, must_settle=must_settle)
    draft = described_run(options, name, model, data)
    if model and model.merge:
        _merge_adapter(model.merge)
    if os.path.lexists(file) or not (model and model.config):
        return choose_draft(options, name, model, data)
    try:
        tokens = survey_tokens(draft, file.parent, fixed_keys(options), get_forkserver)
        data = replace(data, tokens=tokens)
    except UserError as error:
        if must_settle and draft.traits.takes_pictures and not options.task:
            raise UserError(f"{error}\n{TEXT_ALONE}") from error
        if must_settle or import_failure(error):
            raise
        note = f"the settings are not fitted to the data: {one_line(error)}"
        data = replace(data, notes=(*data.notes, note))
    return choose_draft(options, name, model, data)


def pretrained_draft(
    name: str, model: str, data: DataSpec, adapter: AdapterSpec | None, base: Path | None
) -> RunSpec:
    """Returns a draft that fine-tunes `model`, which is a folder or a name on the hub.

    It is for programs that know their data, such as the demo and the benchmarks.
    """
    facts = inspect_checkpoint(model, base, must_settle=False)
    length = sequence_length_for(facts.config)
    return fine_tuning(name, facts.checkpoint, data, adapter, length, facts.width)


def resolve_draft(draft: RunSpec, base: Path, started: RunSpec | None = None) -> RunSpec:
    """Returns the draft with its defaults filled in, and prints the warnings about its settings.

    `base` is the folder of the spec file. `started` is the signed spec if the run has already
    started. Advice on tuning would then come too late, and is left out.
    """
    if started:
        return with_defaults(draft, started)
    resolved = with_defaults(draft, width=_width_for_rate(draft, base))
    for warning in draft_warnings(draft):
        warn(warning)
    return resolved


def _width_for_rate(draft: RunSpec, base: Path) -> int | None:
    """Returns the width of the draft's checkpoint, if the draft leaves its learning rate open."""
    checkpoint = draft.model.checkpoint
    if checkpoint and "learning_rate" not in draft.inner.model_fields_set:
        with suppress(Exception):  # The check refuses a model whose config cannot be read.
            return width_in(read_config(str(locate(checkpoint, base) or checkpoint)))
    return None


def _merge_adapter(merge: Merge) -> None:
    """Merges an earlier adapter into a copy of its base, unless that copy exists.

    Raises UserError if there is too little memory, or if its folder cannot be written.
    """
    merged = merge.merged
    if merged.exists():
        return
    print(f"merging {merge.adapter} into a copy of {merge.base}", flush=True)
    quiet_libraries()
    # imported late: torch takes seconds
    from p2pdiloco.models.checkpoint import load_config
    from p2pdiloco.models.earlier_weights import write_merged
    from p2pdiloco.models.skeleton import meta_model

    config = load_config(merge.base)
    num_parameters = meta_model(config).num_parameters()
    is_half = getattr(config.dtype, "itemsize", 4) < 4
    needed = num_parameters * (2 if is_half else 4)
    free = free_host_bytes()
    if needed > free:
        raise UserError(
            f"merging needs {decimal(needed)} of memory, and {decimal(free)} are free; run this "
            "command on a larger machine, and name the folder that it writes as --model here"
        )
    try:
        merged.parent.mkdir(parents=True, exist_ok=True)
        remove_killed_scratch(merged.parent, _UNFINISHED)
        with locked_scratch(merged.parent, _UNFINISHED) as unfinished:
            precision: Precision = "bf16" if is_half else "float32"
            write_merged(merge.adapter, merge.base, merge.tokenizer, precision, unfinished)
            unfinished.rename(merged)
    except (OSError, SafetensorError) as error:
        raise UserError(
            f"{merged} cannot be written, which takes {decimal(needed)}: {one_line(error)}"
        ) from error
