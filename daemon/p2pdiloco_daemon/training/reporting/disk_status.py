"""Builds the status section about a peer's saved state and its writes to the disk."""

from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.storage.node_storage import NodeStorage

OVER_BUDGET = "memory is short, so every merge is written"


def checkpoint(
    storage: NodeStorage,
    now: float,
    *,
    save_period_s: float | None,
    unmerged_s: float,
    written_last_day_bytes: int | None,
    budget_bytes_per_day: int,
) -> view.Checkpoint:
    """Builds the section. The writes include those of child processes."""
    disk = storage.disk
    last_saved_s_ago = None if disk.saved_at is None else now - disk.saved_at
    unsaved_s = save_period_s
    if disk.error and last_saved_s_ago:
        unsaved_s = (unsaved_s or 0.0) + last_saved_s_ago
    at_risk_s = (unsaved_s or 0.0) + unmerged_s
    return view.Checkpoint(
        last_saved_s_ago=last_saved_s_ago,
        error=disk.error,
        bytes_on_disk=storage.bytes_on_disk,
        written_last_day_bytes=written_last_day_bytes,
        budget_bytes_per_day=budget_bytes_per_day,
        at_risk_s=at_risk_s or None,
        save_period_s=unsaved_s,
        why_over_budget=None if disk.keeps_budget else OVER_BUDGET,
        unsaved_merges=storage.log.num_unsaved,
    )
