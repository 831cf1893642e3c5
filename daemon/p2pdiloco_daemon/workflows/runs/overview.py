"""Describes each run on this machine, from what its peers have last recorded.

A hundred runs must be listed at once. This module therefore reads the files as plain JSON, without
the modules that define and verify them, which take a second to import. A file that is missing or
damaged leaves a field empty.

A run is shown with the settings in which it differs from the others. Its *kind* is its task, its
adapter, its strategy, and whether it starts from a pretrained model. Most other values follow from
the kind, so only runs of one kind are compared key by key.
"""

import json
import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Literal

import msgpack

from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import HISTORY_FILE, MEMBERS_FILE
from p2pdiloco_daemon.storage.exports import Export, exports_of, known_exports
from p2pdiloco_daemon.storage.layout import CONTROL_FILE, RESULT_FILE, is_undelivered
from p2pdiloco_daemon.storage.local_runs import DAMAGE, LocalPeer, LocalRun, Need, local_runs
from p2pdiloco_daemon.storage.ownership import files_in, own_bytes, run_paths

type State = Literal["running", "finished", "stopped", "partly removed"]

_DAMAGE = (*DAMAGE, AttributeError)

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
"""The name of the flag that sets each of these keys. They are listed first, in this order."""

_KIND = ("task", "adapter", "sync.strategy")
_NO_SETTINGS = ("name", "protocol_version", "model.", "data.", "adapter.targets")
"""The prefixes of the keys that are not shown as settings. They have columns of their own, or
follow from the model and the data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Score:
    """The evaluation of a run's result, or of its newest model. The names are the status's."""

    measure: str
    before: float | None = None
    after: float
    accuracy_before: float | None = None
    accuracy: float | None = None
    num_examples: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOverview:
    run: LocalRun
    started_at: datetime
    model: str | None
    data: tuple[str, ...]
    settings: Values
    """The run's values of the keys in which the runs differ."""
    unusual: tuple[str, ...]
    """Those of the keys in which this run differs from most."""
    score: Score | None
    state: State
    is_running: bool
    """A finished run may still have a peer that serves it, or waits for the next run."""
    num_bytes: int
    """The space that `remove` would free."""
    exports: list[Export]


def overviews() -> list[RunOverview]:
    """Describes this user's runs that are not removed, the oldest first."""
    runs = [run for run in reversed(local_runs()) if not run.is_removed]
    known = known_exports()
    specs = [_spec_of(run) for run in runs]
    found = []
    for run, spec, (settings, unusual) in zip(runs, specs, _differing_settings(specs), strict=True):
        paths = (path for peer in run.peers for path in run_paths(peer.directory))
        overview = RunOverview(
            run=run,
            started_at=datetime.fromtimestamp(min(map(_signed_at, run.peers))).astimezone(),
            model=_model_in(spec),
            data=tuple(_data_in(spec)),
            settings=settings,
            unusual=unusual,
            score=_score_of(run, spec),
            state=_state_of(run),
            is_running=any(peer.is_running for peer in run.peers),
            num_bytes=own_bytes(file for path in paths for file in files_in(path)),
            exports=exports_of(run, known),
        )
        found.append(overview)
    return sorted(found, key=lambda each: each.started_at)


def _spec_of(run: LocalRun) -> Values:
    """Returns the run's signed settings by `table.key`, or none if no peer has them."""
    for peer in run.peers:
        with suppress(*_DAMAGE):
            signed = msgpack.unpackb((peer.directory / peer.spec_name).read_bytes())
            tables = json.loads(signed["spec"])
            manifest = tables.pop("genesis").get("manifest") or {}
            values = {"task": manifest.get("task"), "adapter": "none"}
            for name, table in tables.items():
                if isinstance(table, dict):
                    values |= {f"{name}.{key}": value for key, value in table.items()}
                elif table is not None:
                    values[name] = table
            return values | ({"adapter": "lora"} if tables.get("adapter") is not None else {})
    return {}


def _model_in(spec: Values) -> str | None:
    if not spec:
        return None
    named = spec.get("model.checkpoint") or spec.get("model.module")
    return str(named or f"new {spec.get('model.preset') or 'model'}")


def _data_in(spec: Values) -> Iterator[str]:
    code = [str(spec[key]) for key in ("rl.prompts", "rl.code") if spec.get(key)]
    if spec.get("data.source") == "own":
        yield "own data"
    elif code:
        yield from code
    elif isinstance(paths := spec.get("data.paths"), list) and paths:
        yield from map(str, paths)
    elif spec:
        yield str(spec.get("data.dataset") or spec.get("rl.environment") or "King James Bible")


def _state_of(run: LocalRun) -> State:
    if run.is_partly_removed:
        return "partly removed"
    if any(map(_has_finished, run.peers)):
        return "finished"
    return "running" if any(peer.is_running for peer in run.peers) else "stopped"


def _has_finished(peer: LocalPeer) -> bool:
    if not peer.is_node:
        return bool(_read(peer.directory / MEMBERS_FILE).get("is_finished"))
    ended = _read(peer.directory / CONTROL_FILE).get("ended")
    return ended == "finished" or is_undelivered(peer.directory)


def _score_of(run: LocalRun, spec: Values) -> Score | None:
    """Returns the scores of the run's result, or else those that the owner has measured last."""
    for peer in filter(_has_finished, run.peers):
        with suppress(*_DAMAGE):
            summary = json.loads(_read(peer.directory / RESULT_FILE)["text"])["summary"]
            return _checked(**{name: summary[name] for name in Score.__dataclass_fields__})
    owners = run.peer(Need.BOOTSTRAP_PEER)
    with suppress(*_DAMAGE):
        scores = _read(owners.directory / HISTORY_FILE) if owners else {}
        result = scores.get("result") or {}
        last = result.get("best" if scores.get("beaten") else "final") or scores["newest"]
        is_reward = "rl.group_size" in spec  # A reward is stored as a negative loss.
        return _checked(
            measure="reward" if is_reward else "loss",
            after=-last["loss"] if is_reward else last["loss"],
            accuracy=last.get("accuracy"),
            num_examples=last.get("num_examples") or None,
        )
    return None


def _checked(
    measure: object, after: float, num_examples: int | None, **others: float | None
) -> Score:
    """Makes a score of values from a file. Raises TypeError or ValueError for a wrong one."""
    numbers = {name: None if value is None else float(value) for name, value in others.items()}
    return Score(measure=str(measure), after=float(after), num_examples=num_examples, **numbers)


def _signed_at(peer: LocalPeer) -> float:
    with suppress(OSError):
        return os.path.getmtime(peer.directory / peer.spec_name)
    return peer.started_at


def _read(path: Path) -> dict[str, Any]:
    with suppress(*DAMAGE):
        return dict(json.loads(path.read_bytes()))
    return {}


def _differing_settings(specs: Sequence[Values]) -> list[tuple[Values, tuple[str, ...]]]:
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
    # A value is unusual if at most half of the runs have it.
    unusual = [key for key in values if 2 * counts[key][repr(spec[key])] <= counts[key].total()]
    return values, tuple(unusual)


def _counts(specs: Sequence[Values], keys: Sequence[str]) -> dict[str, Counter[str]]:
    """Counts how many specs have each value of each key. Keys with only one value are left out."""
    counts = {key: Counter(repr(spec[key]) for spec in specs if key in spec) for key in keys}
    return {key: each for key, each in counts.items() if len(each) > 1}


def _keys_in(specs: Sequence[Values]) -> list[str]:
    keys = set().union(*specs)
    return [key for key in keys if key in SHORT_NAMES or not key.startswith(_NO_SETTINGS)]


def _kind_of(spec: Values) -> str:
    return repr([*map(spec.get, _KIND), bool(spec.get("model.checkpoint"))])
