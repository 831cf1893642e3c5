"""Prints a trial's history.

Usage: `python -m p2pdiloco.simulation SEED [gossip | adaptive | robust]`
"""

import sys

from p2pdiloco.simulation.order_trials import run_robust_trial
from p2pdiloco.simulation.trial import run_adaptive_trial, run_gossip_trial, run_trial


def main(seed: str, strategy: str = "quorum") -> None:
    trials = {
        "gossip": run_gossip_trial,
        "adaptive": run_adaptive_trial,
        "robust": run_robust_trial,
    }
    run = trials.get(strategy, run_trial)
    world = run(int(seed), trace=_print_trace)
    sys.stdout.write(f"{world.num_events} events, history {world.history()}\n")


def _print_trace(now: float, who: str, text: str) -> None:
    sys.stdout.write(f"{now:8.3f} {who}: {text}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
