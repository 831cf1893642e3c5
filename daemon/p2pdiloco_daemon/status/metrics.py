"""Exports the known values of the status as Prometheus metrics.

Most metrics are declared by a `Metric` annotation on a field. The others are computed at the end of
this file. A *series* is a metric's values by their labels, with the key `()` if it has no labels.
`Counters` keeps the metrics whose names end in `_total` from ever falling.
"""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import cache, reduce
from typing import Any

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from p2pdiloco_daemon.status.figures import Metric, declared
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.view import (
    LEARNER_SECTIONS,
    Fragment,
    FragmentSync,
    NodeState,
    Status,
    TokenLedger,
    Totals,
)

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


SERIES_MAX = 256
"""The most label combinations that one metric keeps. Reasons are labels, and each merge may bring a
new one, although the tables keep only 64."""


def metrics_text(status: Status) -> str:
    """Returns the body of `GET /metrics`, in Prometheus' text format."""
    return generate_latest(_StatusCollector(status)).decode()


def totals_of(status: Status) -> Totals:
    """Returns the status's totals that are exported as counters."""
    return {metric.name: series for metric, series in _series(status) if _is_counter(metric)}


def ledger_totals(ledger: TokenLedger) -> Totals:
    """Returns the part of `totals_of` that comes from the ledger."""
    return {
        metric.name: getattr(ledger, name) if metric.by else {(): getattr(ledger, name)}
        for (name,), metric in declared(TokenLedger, Metric)
        if _is_counter(metric)
    }


class Counters:
    """Turns the status's totals into counters, which start at zero and only rise.

    Many totals do neither. The ledger is restored from disk and revised when the lineage changes,
    and tables forget their rarest rows. A counter therefore adds up only the increases of its total
    since the process started.
    """

    def __init__(self, restored: Totals) -> None:
        """Starts from the totals that earlier processes have left, which are not counted."""
        self._last = dict(restored)
        self._counted: dict[str, dict[Hashable, float]] = {}

    def take(self, totals: Totals) -> Totals:
        """Adds the increases since the last call, and returns all counters.

        A counter whose total has vanished keeps its value, unless the metric has too many.
        """
        for name in dict.fromkeys([*totals, *self._last]):
            now = totals.get(name, {})
            last = self._last.get(name, {})
            counted = dict(self._counted.get(name, {}))
            self._counted[name] = counted
            for labels, total in now.items():
                counted[labels] = counted.get(labels, 0) + max(0, total - last.get(labels, 0))
            vanished = [labels for labels in counted if labels not in now]
            for labels in vanished[: max(0, len(counted) - SERIES_MAX)]:
                del counted[labels]
            self._last[name] = now
        return dict(self._counted)


@dataclass
class _StatusCollector(Collector):
    status: Status

    def collect(self) -> Iterator[CounterMetricFamily | GaugeMetricFamily]:
        for metric, series in _series(self.status):
            kind = CounterMetricFamily if _is_counter(metric) else GaugeMetricFamily
            family = kind(f"p2pdiloco_{metric.name}", metric.help, labels=metric.by)
            for key, number in self.status.counters.get(metric.name, series).items():
                family.add_metric(_label_values(key), number)
            if family.samples:
                yield family


def _is_counter(metric: Metric) -> bool:
    return metric.name.endswith("_total")


def _series(status: Status) -> Iterator[tuple[Metric, dict[Hashable, float]]]:
    """Yields each metric with its known values, by their labels."""
    value: Any  # A number, or a mapping from labels to numbers.
    for metric, value in (*_fields(status), *_labelled(status), *_sums(status), *_control(status)):
        values = sorted((value or {}).items()) if metric.by else [((), value)]
        yield metric, {key: number for key, number in values if number is not None}


def _label_values(key: object) -> list[str]:
    """Returns a key as label values.

    Unpaired surrogates, which text from peers may contain and UTF-8 cannot encode, are replaced.
    """
    parts = key if isinstance(key, tuple) else (key,)
    return [str(part).encode(errors="replace").decode() for part in parts]


@cache
def _metrics_of(schema: type) -> Sequence[tuple[tuple[str, ...], Metric]]:
    """Returns the declared metrics. They are cached, because a status is built every second."""
    return tuple(declared(schema, Metric))


def _fields(status: Status) -> Iterator[tuple[Metric, Any]]:
    """Yields the metrics that are declared on fields of the status, with their values."""
    schema: type = type(status)
    for path, metric in _metrics_of(schema):
        if status.only_follows and path[0] in LEARNER_SECTIONS:
            continue
        yield metric, reduce(lambda outer, name: outer and getattr(outer, name), path, status)
    for (name,), metric in _metrics_of(Fragment):
        by_fragment = {f.index: getattr(f, name) for f in status.fragments}
        yield Metric(metric.name, metric.help, ["fragment"]), by_fragment


def _labelled(status: Status) -> Iterator[tuple[Metric, Any]]:
    """Yields the metrics whose labels are made from fields."""
    identity = {
        "version": status.app_version,
        "protocol": status.protocol_version,
        "run": status.run.id,
        "run_name": status.run.name,
        "peer": status.peer_id,
        "node": status.node_name,
    }
    yield Metric("info", "Who this node is; always 1.", [*identity]), {(*identity.values(),): 1}
    states = {state: state is status.state for state in NodeState}
    yield Metric("state", "1 for the state the node is in, 0 for the others.", ["state"]), states
    found = {finding.cause for finding in status.findings}
    causes = {cause.value: cause in found for cause in Cause}
    yield Metric("cause", "1 for what the node finds about itself, else 0.", ["cause"]), causes
    fit = status.learner.fit
    if fit:
        yield Metric("precision_info", "Precision; always 1.", ["precision"]), {fit.precision: 1}
    in_sync = {f.index: f.state is FragmentSync.IN_SYNC for f in status.fragments}
    yield Metric("fragment_in_sync", "1 if the local copy is the newest.", ["fragment"]), in_sync
    for way in ("sent", "received"):
        counts = {kind: getattr(n, f"{way}_bytes") for kind, n in status.traffic.by_kind.items()}
        yield Metric(f"{way}_by_kind_bytes_total", f"Bytes {way}, by purpose.", ["kind"]), counts
    if status.defences:
        flagged = {each.peer: 1 for each in status.defences.named}
        yield Metric("member_named", "1 for a member flagged as faulty.", ["peer"]), flagged
    if status.overview:
        merged = {each.peer: each.tokens_merged for each in status.overview.accounts}
        yield Metric("member_tokens_merged", "Tokens merged from a member.", ["peer"]), merged
    lag_s = {stat: getattr(status.loop_lag, f"{stat}_ms") / 1000 for stat in ("p50", "p99", "max")}
    yield Metric("event_loop_lag_seconds", "How late the event loop was recently.", ["stat"]), lag_s


def _sums(status: Status) -> Iterator[tuple[Metric, float]]:
    """Yields the totals of tables, and the conditions that have no field of their own."""
    yield Metric("members", "Known members of the run, this node included."), len(status.members)
    yield Metric("members_alive", "Members seen recently."), sum(m.alive for m in status.members)
    left = sum(max(0, p.total_bytes - p.done_bytes) for p in status.progress if p.total_bytes)
    yield Metric("progress_left_bytes", "What is left of the files being fetched or read."), left
    yield Metric("file_unavailable", "1 while a file is unavailable."), bool(status.files.problem)
    if not status.only_follows:
        yield Metric("tokens_add_up", "1 if the ledger adds up exactly."), status.tokens.adds_up
    yield Metric("checkpoint_failed", "1 if saving fails."), status.checkpoint.error is not None
    is_self = status.synchronizer is not None and status.synchronizer.is_self
    yield Metric("is_synchronizer", "1 if this node is the synchronizer."), is_self
    if status.defences:
        yield Metric("members_named", "Members flagged as faulty."), len(status.defences.named)
    if status.orders is not None:
        newest = max((order.number for order in status.orders), default=0)
        yield Metric("newest_order", "Number of the owner's newest order here."), newest
    if status.dispatching:
        workers = status.dispatching.workers
        yield Metric("turns_dispatched_total", "Turns delivered."), sum(w.turns for w in workers)
        yield Metric("turn_failures_total", "Turns that failed."), sum(w.failures for w in workers)


def _control(status: Status) -> Iterator[tuple[Metric, Any]]:
    """Yields the metrics of the pause and the limits, which the bootstrap peer does not have."""
    control = status.control
    if control is None:
        return
    pause = control.pause
    yield Metric("paused", "1 while the node is paused."), pause is not None
    if pause:
        yield Metric("pause_info", "Why it is paused; always 1.", ["cause"]), {pause.cause: 1}
        yield Metric("pause_end_timestamp_seconds", "When the pause ends."), pause.until
    limits = {(name, text): 1 for name, text in asdict(control.limits).items() if text}
    yield Metric("limit_info", "A limit in force; always 1.", ["limit", "value"]), limits
