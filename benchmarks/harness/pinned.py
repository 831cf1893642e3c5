"""Keeps a benchmark on the settings with which its results were measured."""

from p2pdiloco.spec import RunSpec


def pinned(draft: RunSpec) -> RunSpec:
    """Names the codec and the defences, so that the defaults of new runs are not filled in."""
    sync = draft.sync.model_copy(update={"wire": draft.sync.wire})
    security = draft.security.model_copy(update=dict(draft.security))
    return draft.model_copy(update={"sync": sync, "security": security})
