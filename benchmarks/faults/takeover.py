"""Can one member take a run, and what do the rules against it cost honest members?

    python -m benchmarks.faults.takeover [--seeds N] [--attack NAME] [PART ...]

The parts are `attacks`, `churn`, and `long-stays`, which is churn ten times as slow on a tenth of
the seeds. Those that are not named keep their stored results. All run in the simulator with kills
and partitions, with `security.robust` and, for comparison, without. A broken promise, such as an
honest member that is flagged, is printed with its seed, and its run is counted apart.
"""

import argparse
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import product
from multiprocessing import Pool
from statistics import fmean

from benchmarks.harness.reporting import RESULTS, read_json, table, write
from benchmarks.harness.takeover_runs import (
    ATTACKS,
    ONLINE_S,
    Churn,
    simulate_churn,
    simulate_takeover,
)
from p2pdiloco.simulation.checkers import PromiseBroken

OUTPUT = RESULTS / "takeover"
TRUSTING_SEEDS = 10
"""The attacks on runs that are not robust show only that they are real."""
LONGER = 10
ATTACK_COLUMNS = ("runs", "broken", "with a ruined model", "over 5 % early", "earliest")
EARLY_MAX = 0.05

Rows = list[list[str]]
Harm = tuple[bool, float]
"""Whether a model is ruined, and the share of the run's tokens that one lacks."""


def attacks(num_seeds: int, names: Sequence[str] = ATTACKS) -> Rows:
    """Each seed meets all attacks before the next, so that a fault shows early."""
    seeds = {True: num_seeds, False: min(num_seeds, TRUSTING_SEEDS)}
    found: dict[tuple[str, bool], list[Harm]] = {each: [] for each in product(names, seeds)}
    runs = [(*case, seed) for seed in range(num_seeds) for case in found if seed < seeds[case[1]]]
    with Pool() as pool:
        for run, harms in zip(runs, pool.starmap(_attack, runs, chunksize=1), strict=True):
            found[run[:2]] += harms
    rows = [["One of four, with ten keys", "robust", *ATTACK_COLUMNS]]
    for (attack, is_robust), harms in found.items():
        ruined, shortfalls = zip(*harms, strict=True)
        num, num_early = seeds[is_robust], sum(each > EARLY_MAX for each in shortfalls)
        counts = map(str, (num, num - len(harms), sum(ruined), num_early))
        rows.append([attack, "yes" if is_robust else "no", *counts, f"{max(shortfalls):.1%}"])
    return rows


def _attack(attack: str, is_robust: bool, seed: int) -> list[Harm]:
    return list(_kept(partial(_harm, attack, is_robust), [seed]))


def _harm(attack: str, is_robust: bool, seed: int) -> Harm:
    outcome = simulate_takeover(seed, attack, is_robust)
    if is_robust and (outcome.num_ruined or outcome.shortfall):
        harm = f"{outcome.num_ruined} ruined, {outcome.shortfall:.1%} early"
        print(f"seed {seed}, {attack}: {harm}", flush=True)
    return outcome.num_ruined > 0, outcome.shortfall


def churn(num_seeds: int, online_s: float = ONLINE_S) -> Rows:
    shares: dict[bool, list[tuple[float, float, float]]] = {True: [], False: []}

    def both(seed: int) -> list[Churn]:
        return [simulate_churn(seed, rule, online_s) for rule in (True, False)]

    for ours, trusting in _kept(both, range(num_seeds)):
        shares[ours.world.swarm.has_observer].append((ours.share, trusting.share, ours.scoring))
    title = f"Honest members, online for {online_s:.0f} s at a time"
    rows = [[title, "runs", "merged, robust", "not robust", "points lost", "time in scores"]]
    for name, pairs in zip(("with", "without"), shares.values(), strict=True):
        if pairs:
            new, old, scoring = map(fmean, zip(*pairs, strict=True))
            cells = f"{new:.1%}", f"{old:.1%}", f"{100 * (old - new):.1f}", f"{scoring:.1%}"
            rows.append([f"{name} a bootstrap peer", str(len(pairs)), *cells])
    num_broken = num_seeds - sum(map(len, shares.values()))
    return [*rows, ["with a broken promise", str(num_broken), "", "", "", ""]]


def long_stays(num_seeds: int) -> Rows:
    return churn(max(1, num_seeds // LONGER), LONGER * ONLINE_S)


def _kept[T](simulate: Callable[[int], T], seeds: Iterable[int]) -> Iterator[T]:
    """Yields the outcomes of the seeds that keep every promise."""
    for seed in seeds:
        try:
            yield simulate(seed)
        except PromiseBroken as broken:
            print(broken, flush=True)


PARTS: dict[str, Callable[[int], Rows]] = {
    "attacks": attacks,
    "churn": churn,
    "long-stays": long_stays,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--attack", choices=ATTACKS, help="repeat only this one of `attacks`")
    given = parser.parse_args()
    if unknown := set(given.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    if given.attack:
        new = attacks(given.seeds, [given.attack])
        rows = {(row[0], row[1]): row for row in (*read_json(OUTPUT).get("attacks", ()), *new)}
        _store("attacks", list(rows.values()), given.seeds, given.attack)
    for name in given.parts or (() if given.attack else PARTS):
        _store(name, PARTS[name](given.seeds), given.seeds, name)


def _store(part: str, rows: Rows, num_seeds: int, label: str) -> None:
    results = read_json(OUTPUT) | {part: rows}
    tables = [table(results[each][0], results[each][1:]) for each in PARTS if each in results]
    report = "\n\n".join(["# One member against the run", *tables])
    write(OUTPUT, results, report, {"seeds": num_seeds}, label)


if __name__ == "__main__":
    main()
