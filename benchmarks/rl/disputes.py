"""How often honest members are shunned, and cheats missed, where the owner's code wavers.

    python -m benchmarks.rl.disputes

The product's sums (`p2pdiloco/tasks/rl/dispatch/disputes.py`) judge drawn results. No code and no
model runs. Each episode has three results: the peer's, that of the verifier's worker, and the
second opinion. A cheat reports a reward that the code never gives.
"""

import argparse
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple

from benchmarks.harness.reporting import RESULTS, table, write
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.disputes import Disputes, Finding

EPISODES, CHEATS, CHEAT_EPISODES = 200_000, 200, 200
FORGED_SHARES = (1.0, 0.3, 0.05)
FORGED = -1
PEER = PeerId("peer")


class Code(NamedTuple):
    """The share of answers that get a coin toss, and of calls that raise."""

    tossed: float = 0.0
    raising: float = 0.0

    def results(self, rng: Random) -> list[int | None]:
        is_tossed = rng.random() < self.tossed
        rewards = [rng.getrandbits(1) if is_tossed else 1 for _ in range(3)]
        return [None if rng.random() < self.raising else reward for reward in rewards]


CODES = {
    "is deterministic": Code(),
    "tosses a coin for 1 answer in 25": Code(tossed=0.04),
    "tosses a coin for 1 answer in 4": Code(tossed=0.25),
    "tosses a coin for every answer": Code(tossed=1.0),
    "raises in 1 call of 25": Code(raising=0.04),
    "raises in 1 call of 4": Code(raising=0.25),
    "raises in every second call": Code(raising=0.5),
}


def finding_of(theirs: int | None, first: int | None, second: int | None) -> Finding | None:
    """What a dispatcher's `Arbiter` makes of three results. None is a failure."""
    if theirs is None and second is None:
        return None
    if theirs is not None and first == theirs:
        return Finding.AGREES
    if first != second:
        return Finding.WAVERS
    return Finding.FAILS_HERE if first is None else Finding.PEER_DIFFERS


def convictions(code: Code, forged_share: float, rng: Random) -> Iterator[Finding | None]:
    """Yields for each episode the finding that has convicted somebody, if any."""
    disputes = Disputes()
    for episode in count():
        theirs, first, second = code.results(rng)
        finding = finding_of(FORGED if rng.random() < forged_share else theirs, first, second)
        yield finding if finding and disputes.convicts(PEER, finding, episode, 0.0) else None


def honest(code: Code, num_episodes: int, rng: Random) -> dict[str, int]:
    found = [*filter(None, islice(convictions(code, 0.0, rng), num_episodes))]
    return {"shunned": found.count(Finding.PEER_DIFFERS), "aside": found.count(Finding.FAILS_HERE)}


def cheats(code: Code, forged_share: float, num_cheats: int, rng: Random) -> dict[str, float]:
    """Returns how many are not shunned within `CHEAT_EPISODES`, and the others' median episodes."""
    lives = (
        [*islice(convictions(code, forged_share, rng), CHEAT_EPISODES)] for _ in range(num_cheats)
    )
    caught = [
        life.index(Finding.PEER_DIFFERS) + 1 for life in lives if Finding.PEER_DIFFERS in life
    ]
    return {"missed": num_cheats - len(caught), "episodes": median(caught or [0])}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--results", type=Path, default=RESULTS / "rl_disputes")
    arguments = parser.parse_args()
    rng, results, rows = Random(arguments.seed), {}, []
    for name, code in CODES.items():
        errors = honest(code, EPISODES, rng)
        forging = [cheats(code, share, CHEATS, rng) for share in FORGED_SHARES]
        results[name] = {"honest": errors, "cheats": forging}
        rows.append((name, *errors.values(), *map(_cell, forging)))
    heads = (f"cheats missed that forge {share:.0%}" for share in FORGED_SHARES)
    text = (
        f"# Disputes over the owner's code\n\nThe first two columns count errors in {EPISODES:,}"
        f" honest episodes. The others count, of {CHEATS} cheats, those that are not shunned within"
        f" {CHEAT_EPISODES} episodes; in brackets are the median episodes until the others are. The"
        " results are drawn (`benchmarks/rl/disputes.py`). No forged reward is learnt from, whether"
        " its sender is shunned or not.\n\n"
    )
    text += table(("the code", "honest peer shunned", "sound node steps aside", *heads), rows)
    write(arguments.results, results, text, {"seed": arguments.seed})


def _cell(found: dict[str, float]) -> str:
    return f"{found['missed']}" + (f" ({found['episodes']:.0f})" if found["episodes"] else "")


if __name__ == "__main__":
    main()
