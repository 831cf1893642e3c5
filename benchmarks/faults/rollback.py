"""How soon do all members hold the state that the owner's rollback names?

    python -m benchmarks.faults.rollback [--seeds N]

It runs in the simulator, with kills and partitions around the order; all times are virtual. A
broken promise, such as a ledger that does not add up, ends the run and names its seed.
"""

import argparse
from statistics import median

from benchmarks.harness.reporting import RESULTS, table, write
from benchmarks.harness.rollback_runs import CASES, NUM_MEMBERS, simulate_rollback

OUTPUT = RESULTS / "rollback"
LONG_S = 60.0
HEADS = ["The run goes back", "runs", "nodes", "median, s", "longest, s", f"over {LONG_S:.0f} s"]
NOTES = f"""\
Each run has the bootstrap peer and {NUM_MEMBERS} members. One is killed as the order arrives, \
one returns later, and one is new. A time runs from a node's hearing of the order until its \
replica and its learner hold the state, and includes its outages. A fragment's state has 400 kB.

Every ledger added up after every step. The last column counts those whose merged tokens were also \
equal to the records' at the end; the others had been given too few records to tell."""


def row_of(case: str, seeds: range) -> list[str]:
    took_s, num_ledgers = list[float](), 0
    for seed in seeds:
        outcome = simulate_rollback(seed)
        took_s += outcome.took_s.values()
        num_ledgers += outcome.num_ledgers
    times = f"{median(took_s):.1f}", f"{max(took_s):.1f}", str(sum(s > LONG_S for s in took_s))
    ledgers = f"{num_ledgers} of {NUM_MEMBERS * len(seeds)}"
    return [case, str(len(seeds)), str(len(took_s)), *times, ledgers]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=200)
    num_seeds = max(len(CASES), parser.parse_args().seeds)
    heads = [*HEADS, "ledgers that meet the records"]
    rows = [row_of(case, range(i, num_seeds, len(CASES))) for i, case in enumerate(CASES)]
    title = "# The owner's rollback in simulation\n\n`python -m benchmarks.faults.rollback`"
    report = "\n\n".join([title, table(heads, rows), NOTES])
    write(OUTPUT, {"rollback": [heads, *rows]}, report, {"seeds": num_seeds})


if __name__ == "__main__":
    main()
