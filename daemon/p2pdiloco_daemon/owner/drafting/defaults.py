"""Fills in the defaults of a draft before it is checked."""

from contextlib import suppress
from pathlib import Path

from p2pdiloco.data.paths import locate
from p2pdiloco.recipes import draft_warnings, with_defaults
from p2pdiloco.recipes.current import width_in
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.drafting.model_facts import read_config
from p2pdiloco_daemon.system.terminal import warn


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
