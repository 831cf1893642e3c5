"""Finds the settings in which runs differ.

The kind of a run chooses most of its values, so only runs of one kind are compared key by key.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

type Values = dict[str, Any]
"""A run's settings by `table.key`."""

SHORT_NAMES = {
    "adapter.start": "from",
    "task": "task",
    "adapter": "adapter",
    "inner.learning_rate": "lr",
    "end.epochs": "epochs",
    "end.tokens": "end-tokens",
    "adapter.rank": "rank",
    "adapter.alpha": "alpha",
    "inner.batch_size": "batch-size",
    "data.sequence_length": "max-length",
    "data.max_tokens": "max-tokens",
    "data.system": "system",
    "seed": "seed",
    "sync.strategy": "strategy",
}
"""The keys that have flags, by those flags. They are listed first, in this order."""

_KIND = ("task", "adapter", "sync.strategy")
_NO_SETTINGS = ("name", "protocol_version", "model.", "data.", "adapter.targets")
"""The starts of the keys that have columns of their own, or follow from the model and the data."""


def differing_settings(specs: Sequence[Values]) -> list[tuple[Values, tuple[str, ...]]]:
    """Returns two things for each run: its values of the keys in which the runs differ, and the
    keys among those in which it does not have the value of most runs."""
    known = [spec for spec in specs if spec]
    by_kind = defaultdict(list)
    for spec in known:
        by_kind[_kind_of(spec)].append(spec)
    of_all = _counts(known, _KIND)
    counts = {kind: _counts(group, _keys_in(group)) | of_all for kind, group in by_kind.items()}
    return [_differences(spec, counts[_kind_of(spec)]) if spec else ({}, ()) for spec in specs]


def _differences(spec: Values, counts: dict[str, Counter[str]]) -> tuple[Values, tuple[str, ...]]:
    order = [key for key in SHORT_NAMES if key in counts] + sorted(counts.keys() - SHORT_NAMES)
    values = {key: spec[key] for key in order if spec.get(key) is not None}
    unusual = [key for key in values if 2 * counts[key][repr(spec[key])] <= counts[key].total()]
    return values, tuple(unusual)


def _counts(specs: Sequence[Values], keys: Sequence[str]) -> dict[str, Counter[str]]:
    """Counts the values of those keys that have several. A spec may lack a key."""
    counts = {key: Counter(repr(spec[key]) for spec in specs if key in spec) for key in keys}
    return {key: each for key, each in counts.items() if len(each) > 1}


def _keys_in(specs: Sequence[Values]) -> list[str]:
    keys = set().union(*specs)
    return [key for key in keys if key in SHORT_NAMES or not key.startswith(_NO_SETTINGS)]


def _kind_of(spec: Values) -> str:
    return repr([*map(spec.get, _KIND), bool(spec.get("model.checkpoint"))])
