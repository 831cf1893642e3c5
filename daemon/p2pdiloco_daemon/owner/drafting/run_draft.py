"""Drafts the run that the options of `new` or `train` describe.

The model and the data are each inspected once, which takes neither weights nor torch. Only the last
step, in which a child process tokenizes a sample, loads transformers.
"""

import os
from dataclasses import replace
from pathlib import Path

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.drafting.choices import (
    choose_draft,
    described_run,
    fixed_keys,
    refuse_contradictions,
    with_implied,
)
from p2pdiloco_daemon.owner.drafting.data_facts import inspect_data, survey_tokens
from p2pdiloco_daemon.owner.drafting.earlier import merge_adapter
from p2pdiloco_daemon.owner.drafting.model_facts import inspect_model
from p2pdiloco_daemon.owner.drafting.options import DraftOptions
from p2pdiloco_daemon.owner.drafting.pictures import TEXT_ALONE
from p2pdiloco_daemon.storage.local_runs import name_from
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver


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
        merge_adapter(model.merge)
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
