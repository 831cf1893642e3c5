"""Computes the reported figures from the members' events and statuses."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import TypeAlias

from benchmarks.links.probe import Probe
from p2pdiloco_daemon.status.view import JsonObject

Curve: TypeAlias = Sequence[tuple[float, float]]
"""(seconds, held-out nats per byte)."""


def swarm(
    probes: Sequence[Probe], statuses: Sequence[JsonObject], started: float, seconds: float
) -> JsonObject:
    merges = _events(probes, "merge", started)
    times = [
        [merge["at"] for merge in merges if merge["fragment"] == fragment["index"]]
        for fragment in statuses[0]["fragments"]
    ]
    return {
        "seconds": round(seconds, 1),
        **pace(probes, seconds),
        **tokens(statuses),
        **agreement(probes),
        "contribution_bytes": _bytes_per_parameter(_events(probes, "contribution")),
        "merge_bytes": _bytes_per_parameter(merges),
        "group_merges": len(_events(probes, "aggregate")),
        "merges": [len(each) for each in times],
        "longest_intervals_s": [longest_interval(each, seconds) for each in times],
        "members": [_member(*each, seconds) for each in zip(probes, statuses, strict=True)],
    }


def pace(probes: Sequence[Probe], seconds: float) -> JsonObject:
    """The share of the time in paced steps, and the share of the steps that overran the pace."""
    steps = [(step["busy_s"], step["paced_s"]) for probe in probes for step in probe.events("step")]
    return {
        "utilization": _ratio(sum(step_s for _, step_s in steps), len(probes) * seconds),
        "overrun_share": _ratio(sum(busy_s > step_s for busy_s, step_s in steps), len(steps)),
    }


def pace_kept(probes: Sequence[Probe]) -> float | None:
    """The time that the steps should take, over the time that busy cores let them take."""
    steps = _events(probes, "step")
    return _ratio(sum(step["paced_s"] for step in steps), sum(step["took_s"] for step in steps))


def tokens(statuses: Sequence[JsonObject]) -> JsonObject:
    """The merged share of the tokens whose fate is decided, and the pending share of all."""
    processed, merged, pending = (
        sum(status["tokens"][key] for status in statuses)
        for key in ("processed", "merged", "pending")
    )
    return {
        "merged_share": _ratio(merged, processed - pending),
        "pending_share": _ratio(pending, processed),
    }


def agreement(probes: Sequence[Probe]) -> JsonObject:
    """Counts the merged versions that several members held, and those with one digest on all."""
    held = defaultdict[tuple[int, int], dict[str, str]](dict)
    for probe in probes:
        for state in probe.events("state"):
            held[state["fragment"], state["version"]][probe.name] = state["digest"]
    shared = [by for (_, version), by in held.items() if version and len(by) > 1]
    return {
        "versions_compared": len(shared),
        "versions_identical": sum(len(set(by.values())) == 1 for by in shared),
    }


def longest_interval(times: Sequence[float], seconds: float) -> float:
    """The waits before the first time and after the last count too."""
    return round(max(b - a for a, b in pairwise(sorted([0.0, *times, seconds]))), 1)


def _member(probe: Probe, status: JsonObject, seconds: float) -> JsonObject:
    return {
        "name": probe.name,
        "step_s": probe.step_s,
        **pace([probe], seconds),
        **tokens([status]),
        "contribution_bytes": _bytes_per_parameter(probe.events("contribution")),
        "sent_mb": round(status["traffic"]["sent_bytes"] / 1e6, 2),
        "plan": status["plan"],
    }


def _events(probes: Sequence[Probe], kind: str, started: float = 0.0) -> list[JsonObject]:
    return [event for probe in probes for event in probe.events(kind, started)]


def _bytes_per_parameter(payloads: Sequence[JsonObject]) -> float | None:
    return _ratio(sum(p["bytes"] for p in payloads), sum(p["values"] for p in payloads))


def _ratio(part: float, whole: float) -> float | None:
    return round(part / whole, 4) if whole else None
