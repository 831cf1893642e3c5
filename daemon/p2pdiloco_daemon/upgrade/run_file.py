"""Reads the run files of earlier releases, which may have keys that have gone since.

Such a file keeps its other settings, and gets today's recipe for the keys that it leaves out. It is
never rewritten.
"""

import sys
from pathlib import Path
from typing import Any

from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.system.terminal import say

RETIRED_KEYS = {
    "defaults": "every run gets today's recipe",
    "protocol_version": "every run speaks this release's protocol",
    "data.rules": "every run reads its rows by today's rules",
    "sync.rules": "every run merges by today's rules",
    "sync.weighting": "runs on own data weigh their members by themselves",
    "security.by_invite": "security.robust includes it",
    "security.members_only": "every run admits only its members",
    "rl.verification": "rollouts are no longer verified",
    "rl.replayed_share": "no rollout is replayed",
}
"""The reason for each key that a run file or a signed spec of an earlier release may have."""


def without_retired_keys(values: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Returns a spec's tables without the retired keys, and those of the keys that they had.

    `values` need not be valid, and is not changed.
    """
    kept = {name: dict(each) if isinstance(each, dict) else each for name, each in values.items()}
    dropped = []
    for key in RETIRED_KEYS:
        table_name, _, name = key.rpartition(".")
        table = kept.get(table_name) if table_name else kept
        if isinstance(table, dict) and name in table:
            del table[name]
            dropped.append(key)
    return kept, dropped


def current_keys(values: dict[str, Any]) -> dict[str, Any]:
    """Returns a spec's tables without the retired keys. It is an `Adapt` that says nothing."""
    kept, _ = without_retired_keys(values)
    return kept


def read_run_file(path: Path) -> RunSpec:
    """Reads a draft from a run file of any release, and says which keys it ignores.

    Raises UserError.
    """

    def adapt(values: dict[str, Any]) -> dict[str, Any]:
        kept, dropped = without_retired_keys(values)
        if dropped:
            reasons = "; ".join(f"{key}, because {RETIRED_KEYS[key]}" for key in dropped)
            say(f"{path}: this release ignores {reasons}", file=sys.stderr)
        return kept

    return read_spec_file(path, adapt)
