"""Computes from the members' events how well they kept their pace."""

from collections.abc import Sequence

from benchmarks.links.probe import Probe
from p2pdiloco_daemon.status.view import JsonObject


def pace(probes: Sequence[Probe], seconds: float) -> JsonObject:
    """The share of the time in paced steps, and the share of the steps that overran the pace."""
    steps = [(step["busy_s"], step["paced_s"]) for probe in probes for step in probe.events("step")]
    return {
        "utilization": _ratio(sum(step_s for _, step_s in steps), len(probes) * seconds),
        "overrun_share": _ratio(sum(busy_s > step_s for busy_s, step_s in steps), len(steps)),
    }


def pace_kept(probes: Sequence[Probe]) -> float | None:
    """The time that the steps should take, over the time that busy cores let them take."""
    steps = [step for probe in probes for step in probe.events("step")]
    return _ratio(sum(step["paced_s"] for step in steps), sum(step["took_s"] for step in steps))


def _ratio(part: float, whole: float) -> float | None:
    return round(part / whole, 4) if whole else None
