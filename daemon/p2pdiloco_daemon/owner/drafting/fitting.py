"""Fits a new draft's task, sequence length, adapter targets and epochs to a sample of its data.

An RL draft has no such data. Its length and the precision of its base are fitted to its model.
"""

import asyncio
import os
import sys
from collections.abc import Collection
from pathlib import Path

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.spec import EndSpec, RunSpec
from p2pdiloco_daemon.owner.drafting.settings import with_settings
from p2pdiloco_daemon.owner.preflight.launch import SURVEY, Survey, SurveyRequest, with_targets
from p2pdiloco_daemon.system.import_failures import import_failure
from p2pdiloco_daemon.system.processes.call import ChildFailed, Timeouts, call_in_child
from p2pdiloco_daemon.system.processes.forkserver import GetForkserver, no_forkserver
from p2pdiloco_daemon.system.signals import interruptible
from p2pdiloco_daemon.system.terminal import Detail
from p2pdiloco_daemon.training.column_choice.columns import SURVEY_S


def fitted(
    draft: RunSpec,
    base: Path,
    fixed: Collection[str] = (),
    get_forkserver: GetForkserver = no_forkserver,
) -> tuple[RunSpec, list[str]]:
    """Returns the draft fitted to its data, and notes for the owner on what was changed.

    The keys in `fixed` keep their values. Only a pretrained model that learns from sequences is
    fitted. Raises UserError if the model or the data cannot be read.
    """
    checkpoint = draft.model.checkpoint
    data = draft.data
    has_text = draft.traits.has_sequences and (data.paths or data.dataset or draft.traits.rolls_out)
    if not (checkpoint and has_text and has_config(checkpoint, base)):
        return draft, []
    try:
        base.mkdir(parents=True, exist_ok=True)  # The draft's paths are relative to this folder.
        found = _survey(SurveyRequest(draft=draft, base=base, fixed=list(fixed)), get_forkserver)
    except (ChildFailed, OSError) as error:
        if import_failure(error):
            raise
        raise UserError(f"no sample of the data could be read: {one_line(error)}") from error
    data = data.model_copy(update={"sequence_length": found.sequence_length})
    if found.class_names:
        data = data.model_copy(update={"class_names": True})
    if found.loads_in_4bit:
        draft = with_settings(draft, {"rl.load_in_4bit": True})
    end = EndSpec(epochs=found.epochs)
    changes = {"data": data, "end": end, "task": found.task}
    notes = [*found.notes, *map(Detail, found.reading)]  # `train` has them in its summary.
    return with_targets(draft, found.targets).model_copy(update=changes), notes


def has_config(checkpoint: str, base: Path) -> bool:
    """Returns whether the checkpoint's config.json is in its folder or in the hub's local cache.

    The hub is not asked. Making the draft has already fetched the file, or warned that it could
    not.
    """
    from huggingface_hub import try_to_load_from_cache  # imported late: most commands do without

    folder = os.path.normpath(base.resolve() / os.path.expanduser(checkpoint))
    if os.path.isdir(folder):
        return Path(folder, "config.json").exists()
    return isinstance(try_to_load_from_cache(checkpoint, "config.json"), str)


def _survey(request: SurveyRequest, get_forkserver: GetForkserver) -> Survey:
    """Inspects the data in a child process, or in this one if transformers is imported already.

    The child keeps transformers out of this process, in which `train` goes on to run a peer.
    """
    if "transformers" in sys.modules:
        from p2pdiloco_daemon.owner.preflight.survey import survey

        return survey(request)
    forkserver = get_forkserver()
    timeouts = Timeouts(total_s=SURVEY_S)
    with interruptible():
        return asyncio.run(call_in_child(SURVEY, request, timeouts, forkserver=forkserver))
