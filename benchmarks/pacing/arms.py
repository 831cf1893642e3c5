"""The arms of `benchmarks.pacing.serving`, and the pacer that switches between them."""

import random
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import permutations
from statistics import fmean
from unittest.mock import patch

from pydantic import TypeAdapter

from benchmarks.links.probe import Probe
from benchmarks.links.recording import recording
from benchmarks.pacing.loads import Schedule
from p2pdiloco import node
from p2pdiloco.pacing.pacer import Pacer, Served
from p2pdiloco.pacing.policies import Calibrated, Fixed, Moment, Policy, Pressure

ARMS = ("fixed", "random", "calibrated")
WARM_UP = "warm-up"
SERVER = "server"
BLOCKS_FILE = "blocks.json"


@dataclass(frozen=True, slots=True)
class Block:
    """A span in which one arm chooses the moments. The blocks of a round share their load."""

    arm: str
    start: float
    load: Schedule

    @property
    def end(self) -> float:
        return self.start + self.load.length_s


BLOCKS = TypeAdapter(list[Block])


def blocks_of(
    seed: int, num_rounds: int, num_bursts: int, warm_up_bursts: int, num_done: int = 0
) -> list[Block]:
    """Returns the warm-up, and then a block for each arm in each round after `num_done`."""
    rng = random.Random(f"blocks {seed}")
    blocks = [Block(WARM_UP, 0.0, Schedule.of_bursts(rng.getrandbits(32), warm_up_bursts))]
    for index, order in zip(range(num_rounds), _orders(rng), strict=False):
        load = Schedule.of_bursts(rng.getrandbits(32), num_bursts)
        if index < num_done:
            continue
        for arm in order:
            blocks.append(Block(arm, blocks[-1].end, load))
    return blocks


def _orders(rng: random.Random) -> Iterator[tuple[str, ...]]:
    """Yields every order of the arms once before any comes again."""
    orders = list(permutations(ARMS))
    while True:
        yield from rng.sample(orders, len(orders))


@dataclass
class MatchedRandom:
    """Puts a merge off by one of the `delays` of another policy, drawn blindly. Under the plan a
    delay lengthens the period, so the product's `random` would merge less often than that one."""

    rng: random.Random
    delays: list[float] = field(default_factory=list)
    """Each is a share of its window."""
    _drawn: dict[tuple[int, int], float] = field(default_factory=dict)

    def judge(self, moment: Moment) -> tuple[bool, str]:
        if (merge := (moment.fragment, moment.version)) not in self._drawn:
            self._drawn[merge] = self.rng.choice(self.delays or [0.0])
        return _delay(moment) >= self._drawn[merge], "the delay was drawn"


@dataclass
class MatchedFixed:
    """Puts every merge off by the mean of the `delays` of another policy. That is the product's
    `fixed` with a period so much longer that both merge equally often."""

    delays: list[float]

    def judge(self, moment: Moment) -> tuple[bool, str]:
        return _delay(moment) >= fmean(self.delays or [0.0]), "the mean delay is over"


def _delay(moment: Moment) -> float:
    return (moment.steps - moment.opens) / (moment.closes - moment.opens)


class InterleavedPacer(Pacer):
    """Asks for time as the arm of the current block would. `calibrated` observes throughout, and
    decides in the warm-up. The target at the end of that is kept, and told to `on_target`."""

    def __init__(
        self,
        blocks: Sequence[Block],
        elapsed_s: Callable[[], float],
        on_target: Callable[[float], None],
    ) -> None:
        super().__init__(Calibrated())
        self._blocks, self._elapsed_s, self._on_target = blocks, elapsed_s, on_target
        self._random = MatchedRandom(random.Random(f"delays {blocks[0].load.seed}"))
        self._baselines = {
            "fixed": Pacer(MatchedFixed(self._random.delays)),
            "random": Pacer(self._random),
        }
        self._target_s: float | None = None
        self._allowed: set[tuple[int, int]] = set()

    def measured(self, pressure: Pressure, served: Served | None) -> None:
        if served and self._arm() != WARM_UP:
            if self._target_s is None:
                self._target_s = served.target_s
                self._on_target(served.target_s)
            served = replace(served, target_s=self._target_s)
        super().measured(pressure, served)

    def asks_for_time(self, moment: Moment) -> bool:
        baseline = self._baselines.get(self._arm())
        asks = baseline.asks_for_time(moment) if baseline else super().asks_for_time(moment)
        merge = moment.fragment, moment.version
        if not asks and moment.steps >= moment.opens and merge not in self._allowed:
            self._allowed.add(merge)
            if not baseline:
                self._random.delays.append(_delay(moment))
        return asks

    def _arm(self) -> str:
        begun = bisect_right(self._blocks, self._elapsed_s(), key=lambda block: block.start)
        return self._blocks[max(0, begun - 1)].arm


@contextmanager
def interleaved() -> Iterator[None]:
    """Applies to the daemons of a forkserver that is started inside the block."""
    with recording(), patch.object(node, "Pacer", _pacer):
        yield


def _pacer(_policy_of_the_spec: Policy) -> Pacer:
    """Only the serving node asks for time, so that its policy alone chooses the moments."""
    probe = Probe.inherited()
    if probe.name != SERVER:
        return Pacer(Fixed())
    start = probe.directory / "start"
    started = cache(lambda: float(start.read_text()))
    return InterleavedPacer(
        BLOCKS.validate_json((probe.directory / BLOCKS_FILE).read_bytes()),
        lambda: time.monotonic() - started() if start.exists() else 0.0,
        lambda token_s: probe.log("target", token_s=token_s),
    )
