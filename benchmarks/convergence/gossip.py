"""What gossip costs in agreement and in loss: the factored round on noise and on real training.

    python -m benchmarks.convergence.gossip ARGUMENTS

    noise     limits of disagreement against the bound, noise alone
    order     final loss: synchronous, DiLoCo, both GlobalM1
    bound     disagreement in training with plain outer steps of rate 1
    report    tables from what is stored

All workers live in this process and take the same number of inner steps per round; exchanges are
function calls in float32. Text, streams and inner loop are those of a real run; the model is
smaller than the smallest preset, since eight of them train on one processor. A finished run is
stored and not repeated. `benchmarks.convergence.trade_off` has real nodes, and exchanges that fail.
"""

import argparse
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import torch

from benchmarks.convergence.gossip_report import write_report
from benchmarks.convergence.gossip_runs import (
    STRATEGIES,
    Bench,
    GossipRun,
    Setting,
    Store,
    noise_limits,
    synchronous,
)
from benchmarks.harness.reporting import RESULTS


def carry_out(store: Store, settings: Iterable[Setting], minutes: float) -> None:
    """Runs what is not stored yet, and prints each result; begins none after `minutes`."""
    stored, bench, started = store.runs(), Bench(), time.monotonic()
    for setting in settings:
        if setting in stored or time.monotonic() - started > 60 * minutes:
            continue
        begun = time.process_time()
        factors = STRATEGIES[setting.strategy]
        run = GossipRun(bench, setting, factors).run if factors else None
        outcome = run() if run else synchronous(bench, setting)
        outcome.cpu_s = round(time.process_time() - begun, 1)
        store.put(setting, outcome)
        print(f"{outcome.of_mean[-1][1]:.4f}  {setting}", flush=True)


def order(seeds: Sequence[int]) -> list[Setting]:
    return [Setting(strategy, seed) for seed in seeds for strategy in STRATEGIES]


def bound(seeds: Sequence[int]) -> list[Setting]:
    strategies = ("DiLoCo", "GlobalM1LocalM2", "GlobalM1", "pairwise")
    return [Setting(strategy, seed, plain=True) for seed in seeds for strategy in strategies]


STUDIES: dict[str, Callable[[Sequence[int]], list[Setting]]] = {
    "order": order,
    "bound": bound,
}


def main() -> None:
    """Parses the command line and runs one study, or reports on what is stored."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.convergence.gossip",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("study", choices=["noise", *STUDIES, "report"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--minutes", type=float, default=1e6, help="after which no run begins")
    parser.add_argument("--results", type=Path, default=RESULTS / "gossip.json")
    args = parser.parse_args()
    store = Store(args.results)
    torch.set_num_threads(1)
    if args.study == "noise":
        store.put_noise(noise_limits())
    elif args.study == "report":
        write_report(args.results)
    else:
        carry_out(store, STUDIES[args.study](args.seeds), args.minutes)


if __name__ == "__main__":
    main()
