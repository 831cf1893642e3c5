"""How much of the oracle's gain does each policy get, in a simulation?

    python -m benchmarks.pacing.simulated

The policies and their calibration are the product's, and start from nothing. The server is a model:
one queue, whose answers take 2.5 times as long during a merge. No latency here was measured.
The rounds are fixed, so that all policies merge equally often.
"""

import argparse
import random
from pathlib import Path

from benchmarks.harness.reporting import RESULTS, write
from benchmarks.pacing.comparison import comparison
from benchmarks.pacing.loads import BURST_RATE, KINDS, QUIET_RATE, Schedule
from benchmarks.pacing.replay import POLICIES, TIMES, Replay, Trace

ARMS = ("random", "pressure gate", "calibrated, no outlook", "calibrated", "oracle")
FIRST_SEED = 1000
"""The policies were worked on with the seeds below."""
SECONDS = 900.0
SERVICE_S, SLOWDOWN, MERGE_S, STEP_S = 0.06, 2.5, 3.2, 0.25
TARGET_S = 0.2


def modelled_trace() -> Trace:
    rng = random.Random(0)
    quiet = [(rng.gammavariate(8, SERVICE_S / 8), 0.0) for _ in range(1000)]
    return Trace(quiet, [(SLOWDOWN * s, 0.0) for s, _ in quiet], [MERGE_S], STEP_S)


def simulate(kind: str, seeds: range) -> dict[str, dict[str, list[float]]]:
    trace, schedules = modelled_trace(), [Schedule.drawn(kind, seed, SECONDS) for seed in seeds]
    outcomes = {
        arm: [Replay(trace, s, TARGET_S, BURST_RATE, s.seed).run(POLICIES[arm]) for s in schedules]
        for arm in ARMS
    }
    return {
        "late": {arm: [round(o.percent, 3) for o in each] for arm, each in outcomes.items()},
        "merges": {arm: [o.syncs for o in each] for arm, each in outcomes.items()},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=16)
    parser.add_argument("--first-seed", type=int, default=FIRST_SEED)
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    found = {kind: simulate(kind, seeds) for kind in KINDS}
    parts = [
        "# Pacing, simulated",
        (
            f"Seeds {seeds[0]} to {seeds[-1]}, {SECONDS:.0f} s each, {QUIET_RATE} to {BURST_RATE} "
            f"requests per second. An answer takes {1e3 * SERVICE_S:.0f} ms, {SLOWDOWN} times that "
            f"during a merge of {MERGE_S} s, and is late after {1e3 * TARGET_S:.0f} ms. "
            "In brackets: 95 % confidence, by a bootstrap over paired seeds."
        ),
        *(f"## {kind}\n\n{comparison(**each)}" for kind, each in found.items()),
    ]
    server = {"service_s": SERVICE_S, "slowdown": SLOWDOWN, "merge_s": MERGE_S, "step_s": STEP_S}
    settings = {"options": options, "seconds": SECONDS, "target_s": TARGET_S, "sync": TIMES}
    write(options.output / "pacing" / "simulated", found, "\n\n".join(parts), settings | server)


if __name__ == "__main__":
    main()
