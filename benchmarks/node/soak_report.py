"""Judges the samples of `benchmarks.node.soak`, also while that runs.

    python -m benchmarks.node.soak_report DIR

A process is flat if it lives through the second half, and its medians of the last quarter exceed
those of the third by at most 3 % or 3 MB of memory, whichever is more, and 3 descriptors. That is
required of each process of the peers that stay. Memory is what is anonymous, shared or swapped out,
since mapped files come and go with the machine's other work.

Each peer may write the default budget's share for the time, including its starts and exits. None
may crash, and each must still get merges in the last quarter.
"""

import argparse
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

from pydantic import BaseModel

from benchmarks.harness.reporting import table
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY, DAY_S

SAMPLES_FILE = "samples.jsonl"
MEMORY_GROWTH_MAX = 0.03
MEMORY_NOISE_MB = 3.0
DESCRIPTORS_NOISE = 3

Figures = dict[str, Any]


class Usage(BaseModel):
    """One process at one moment."""

    kind: str
    pid: int
    memory_bytes: int
    descriptors: int
    cpu_s: float


class Sample(BaseModel):
    """One peer at one moment. `state` is None if its page does not answer."""

    at_s: float
    name: str
    stays: bool
    has_crashed: bool = False
    state: str | None = None
    merges: int
    written_bytes: int
    sent_bytes: dict[str, int] = {}
    load: float = 0.0
    processes: list[Usage]


def read_samples(folder: Path) -> list[Sample]:
    *lines, _unfinished = (folder / SAMPLES_FILE).read_text().split("\n")
    return [Sample.model_validate_json(line) for line in lines]


def summarize(samples: Sequence[Sample]) -> Figures:
    """Returns the figures, with a sentence for each criterion that is missed."""
    seconds = samples[-1].at_s
    names = dict.fromkeys(sample.name for sample in samples)
    peers = {name: _peer([s for s in samples if s.name == name], seconds) for name in names}
    cpu_s = {usage.pid: usage.cpu_s for sample in samples for usage in sample.processes}
    budget_bytes = round(BYTES_PER_DAY * seconds / DAY_S)
    return {
        "minutes": seconds / 60,
        "mean_load": fmean(sample.load for sample in samples),
        "cores_used": sum(cpu_s.values()) / seconds,
        "budget_bytes": budget_bytes,
        "peers": peers,
        "failures": [
            f"{name} {failure}"
            for name, peer in peers.items()
            for failure in _failures(peer, budget_bytes)
        ],
    }


def _peer(samples: Sequence[Sample], seconds: float) -> Figures:
    quarters: dict[str, list[list[Usage]]] = defaultdict(lambda: [[], [], [], []])
    for sample in samples:
        for usage in sample.processes:
            quarters[usage.kind][min(3, int(4 * sample.at_s / seconds))].append(usage)
    merges = max(sample.merges for sample in samples)
    earlier = max((sample.merges for sample in samples if sample.at_s < 0.75 * seconds), default=0)
    return {
        "stays": samples[0].stays,
        "has_crashed": any(sample.has_crashed for sample in samples),
        "merges": merges,
        "late_merges": merges - earlier,
        "written_bytes": max(sample.written_bytes for sample in samples),
        "sent_bytes": next((each.sent_bytes for each in reversed(samples) if each.sent_bytes), {}),
        "processes": {
            kind: figures_of_process(each) for kind, each in quarters.items() if any(each[2:])
        },
    }


def figures_of_process(quarters: Sequence[Sequence[Usage]]) -> Figures:
    """Returns the medians of one kind of process in each quarter, or 0 where there was none."""
    mb = [median([each.memory_bytes for each in quarter] or [0]) / 1e6 for quarter in quarters]
    descriptors = [median([each.descriptors for each in quarter] or [0]) for quarter in quarters]
    pids = [{each.pid for each in quarter} for quarter in quarters]
    return {
        "starts": len(set.union(*pids)),
        "mb": mb,
        "peak_mb": max(each.memory_bytes for quarter in quarters for each in quarter) / 1e6,
        "descriptors": descriptors,
        "is_flat": (
            pids[2] == pids[3]
            and mb[3] - mb[2] <= max(MEMORY_NOISE_MB, MEMORY_GROWTH_MAX * mb[2])
            and descriptors[3] - descriptors[2] <= DESCRIPTORS_NOISE
        ),
    }


def _failures(peer: Figures, budget_bytes: int) -> Iterator[str]:
    if peer["has_crashed"]:
        yield "has crashed"
    if peer["late_merges"] <= 0:
        yield "got no merge in the last quarter"
    if peer["written_bytes"] > budget_bytes:
        yield "wrote more than its budget"
    for kind, process in peer["processes"].items():
        if peer["stays"] and not process["is_flat"]:
            yield f"has a {kind} that is not flat"


def report(result: Figures) -> str:
    peers = result["peers"]
    usage_columns = ["process", "starts", "MB by quarter", "peak", "descriptors by quarter", "flat"]
    usage_rows = [
        [
            f"{name}: {kind}",
            process["starts"],
            ", ".join(f"{each:.0f}" for each in process["mb"]),
            f"{process['peak_mb']:.0f}",
            ", ".join(f"{each:.0f}" for each in process["descriptors"]),
            ("yes" if process["is_flat"] else "no") if peer["stays"] else "-",
        ]
        for name, peer in peers.items()
        for kind, process in peer["processes"].items()
    ]
    write_rows = [
        [
            name,
            peer["merges"],
            f"{peer['written_bytes'] / 1e6:,.0f}",
            f"{peer['written_bytes'] / result['budget_bytes']:.0%}",
        ]
        for name, peer in peers.items()
    ]
    conditions = (
        f"An adapter of 20 M values for {result['minutes']:.0f} minutes. The swarm took "
        f"{result['cores_used']:.2f} cores, at a mean load of {result['mean_load']:.1f}. "
        '"boot" is the bootstrap peer.'
    )
    failures = "; ".join(result["failures"])
    parts = [
        conditions,
        table(usage_columns, usage_rows),
        table(["peer", "merges of a fragment", "written, MB", "of the budget"], write_rows),
        f"Missed: {failures}." if failures else "All criteria are met.",
    ]
    return "\n\n".join(parts)


def main() -> None:
    parser = argparse.ArgumentParser(description="Prints the figures of a soak so far.")
    parser.add_argument("dir", type=Path, help="the soak's folder")
    print(report(summarize(read_samples(parser.parse_args().dir))))


if __name__ == "__main__":
    main()
