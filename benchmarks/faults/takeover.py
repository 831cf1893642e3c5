"""Can one member take a run, and what do the rules against it cost honest members?

    python -m benchmarks.faults.takeover [--seeds N] [PART ...]

The parts are `attacks` and `churn`; one that is not named keeps its stored result. Both run in the
simulator with kills and partitions, counted by invite and, as runs of 0.2.0 are, by key. A broken
promise, such as an honest member that is named, ends the run and names its seed.
"""

import argparse
from statistics import fmean

from benchmarks.harness.reporting import RESULTS, read_json, table, write
from p2pdiloco.simulation.takeover import ATTACKS, run_churn_trial, run_takeover_trial

OUTPUT = RESULTS / "takeover"
BY_KEY_SEEDS = 10
"""The attacks on runs that count by key show only that they are real."""

Rows = list[list[str]]


def attacks(num_seeds: int) -> Rows:
    early = "ended early by, worst"
    rows = [["One of four, with ten keys", "counted by", "trials", "with a ruined model", early]]
    for attack in ATTACKS:
        for by_invite in (True, False):
            ruined, shortfalls = 0, []
            for seed in range(num_seeds if by_invite else min(num_seeds, BY_KEY_SEEDS)):
                outcome = run_takeover_trial(seed, attack, by_invite)
                ruined += outcome.num_ruined > 0
                shortfalls.append(outcome.shortfall)
            counts = map(str, (len(shortfalls), ruined))
            rows.append([attack, _rule(by_invite), *counts, f"{max(shortfalls):.1%}"])
    return rows


def churn(num_seeds: int) -> Rows:
    rows = [["Honest members come and go, counted by", "trials", "tokens merged, mean", "least"]]
    for by_invite in (True, False):
        shares = [run_churn_trial(seed, by_invite) for seed in range(num_seeds)]
        rows.append(
            [_rule(by_invite), str(num_seeds), f"{fmean(shares):.1%}", f"{min(shares):.1%}"]
        )
    return rows


def _rule(by_invite: bool) -> str:
    return "invite" if by_invite else "key"


PARTS = {"attacks": attacks, "churn": churn}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--seeds", type=int, default=200)
    given = parser.parse_args()
    if unknown := set(given.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    for name in given.parts or PARTS:
        rows = PARTS[name](given.seeds)
        results = read_json(OUTPUT) | {name: rows}
        tables = [table(results[part][0], results[part][1:]) for part in PARTS if part in results]
        report = "\n\n".join(["# One member against the run", *tables])
        write(OUTPUT, results, report, {"seeds": given.seeds}, name)


if __name__ == "__main__":
    main()
