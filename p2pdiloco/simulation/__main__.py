"""Prints the history of one simulation run, or runs N seeds and lists those that break a promise.

Usage: `python -m p2pdiloco.simulation SEED [KIND] [N]`, where KIND is a key of `SIMULATIONS`.
"""

import sys

from p2pdiloco.simulation.checkers import PromiseBroken
from p2pdiloco.simulation.night import simulate_night, simulate_split_end
from p2pdiloco.simulation.order_runs import simulate_defaults, simulate_robust_run, simulate_train
from p2pdiloco.simulation.recovery import (
    simulate_adaptive_rounds,
    simulate_fixed_rounds,
    simulate_gossip,
    simulate_lossy_gossip,
)

SIMULATIONS = {
    "defaults": simulate_defaults,
    "train": simulate_train,
    "night": simulate_night,
    "split-end": simulate_split_end,
    "robust": simulate_robust_run,
    "adaptive": simulate_adaptive_rounds,
    "gossip": simulate_gossip,
    "lossy-gossip": simulate_lossy_gossip,
    "quorum": simulate_fixed_rounds,
}


def main(seed: str, strategy: str = "quorum", num_seeds: str = "1") -> int:
    """Runs consecutive seeds, and returns the exit status: 1 if any broke a promise."""
    seeds = range(int(seed), int(seed) + int(num_seeds))
    num_broken = 0
    for each in seeds:
        try:
            world = SIMULATIONS[strategy](each, _print_trace if len(seeds) == 1 else None)
            sys.stdout.write(f"seed {each}: {world.num_events} events, history {world.history()}\n")
        except PromiseBroken as broken:
            num_broken += 1
            sys.stdout.write(f"{broken}\n")
    sys.stdout.write(f"{num_broken} of {len(seeds)} seeds broke a promise\n")
    return int(num_broken > 0)


def _print_trace(now: float, who: str, text: str) -> None:
    sys.stdout.write(f"{now:8.3f} {who}: {text}\n")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
