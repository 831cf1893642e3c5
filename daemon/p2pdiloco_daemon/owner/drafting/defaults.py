"""Fills in the defaults of a draft before it is checked."""

from p2pdiloco.recipes import draft_warnings, with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.system.terminal import warn


def resolve_draft(draft: RunSpec, started: RunSpec | None = None) -> RunSpec:
    """Returns the draft with its defaults filled in, and prints the warnings about its settings.

    `started` is the signed spec if the run has already started. Advice on tuning would then come
    too late, and is left out.
    """
    resolved = with_defaults(draft, started)
    if not started:
        for warning in draft_warnings(draft):
            warn(warning)
    return resolved
