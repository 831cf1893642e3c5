"""Goodput of volunteers at home, which the paper does not cover.

There is no central synchronizer. Each machine is on and off for heavy-tailed periods of hours, and
is either killed or stopped gracefully. All run the production protocol over `network.HOME_LINKS`
(10 to 40 Mbit/s up, half behind NATs). A joining node downloads what it lacks, and the synchronizer
is one of the nodes.
"""

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean, median

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.simulation.goodput_failures import RESOLUTION_S
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.network import HOME_LINKS
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World

SESSION_S = 3 * 3600.0
"""The mean time for which a machine stays on."""
ABSENCE_S = 6 * 3600.0
"""The mean time for which a machine stays off."""
SESSION_SHAPE = 0.7
"""Weibull shape of both periods. Below 1, most sessions are short and a few last for days."""
PAST_S = 14 * 24 * 3600.0
"""Sessions are drawn from this far back, so that the run starts in the steady state."""
LID_SHARE = 0.5
"""Share of sessions that end with a kill, as when a laptop is closed."""
PARAMETERS = 10_700_000
"""The run spec's preset `small`."""
STEP_S = 10.0
STEP_SPREAD = 0.5
INNER_STEPS = 24
NUM_FRAGMENTS = 6
OVERLAP_STEPS = 2
LEAD_S = 600.0
"""Warm-up before the measurement begins."""


@dataclass(frozen=True, slots=True)
class Volunteers:
    """The results of a run. Shares are relative to the nodes' online time after the warm-up, or 0
    if there was none."""

    num_volunteers: int
    hours: float
    online: float
    """Mean number of nodes."""
    joins: int
    computing: float
    """Share of online time spent on inner steps."""
    merged: float
    """The share of online time spent on steps that were merged, averaged over the fragments."""
    merged_median: float
    """`merged` for the median node."""
    uptime: float
    merges_per_hour: float
    contributors: float
    """The mean number of contributors per merge."""
    forks: int
    fates: dict[str, float]
    """The share of each outcome among all tokens since the start, counted once per fragment."""


def run_volunteers(
    num_volunteers: int, hours: float, seed: int, adaptive: bool = False
) -> Volunteers:
    """Simulates a run of volunteers. Raises PromiseBroken if the protocol breaks a promise.

    With `adaptive`, the run has the settings that new runs get. Otherwise its rounds are fixed and
    dense.
    """
    swarm = Swarm(
        num_machines=num_volunteers,
        num_fragments=NUM_FRAGMENTS,
        inner_steps=INNER_STEPS,
        overlap_steps=OVERLAP_STEPS,
        step_s=STEP_S,
        step_spread=STEP_SPREAD,
        links=HOME_LINKS,
        payload_bytes=PARAMETERS // NUM_FRAGMENTS,
        state_bytes=8 * PARAMETERS // NUM_FRAGMENTS,
        is_robust=adaptive,  # A new run is robust, and the paper's is not.
    )
    if adaptive:
        swarm = replace(swarm.with_defaults(PARAMETERS), state_bytes=swarm.state_bytes // 2)
    world = World(seed, swarm)
    population = _Population(world, LEAD_S + hours * 3600)
    world.run(until=LEAD_S)
    population.count_from_now()
    world.run(until=population.end)
    return population.result()


def sessions(rng: random.Random, end: float) -> Iterator[tuple[float, float]]:
    """Yields the (on, off) times of one machine's sessions between 0 and `end`, in order."""
    usual = SESSION_S + ABSENCE_S
    now = -PAST_S - rng.uniform(0, usual)
    while now < end:
        off = now + _draw_duration(rng, SESSION_S)
        if off > 0:
            yield max(now, 0.0), min(off, end)
        now = off + _draw_duration(rng, ABSENCE_S)


def _draw_duration(rng: random.Random, mean_s: float) -> float:
    return rng.weibullvariate(mean_s / math.gamma(1 + 1 / SESSION_SHAPE), SESSION_SHAPE)


class _Population:
    """Schedules the sessions of all volunteers and collects their statistics."""

    def __init__(self, world: World, end: float):
        self.world = world
        self.end = end
        self.joins = 0
        self._since = 0.0
        self._records: set[str] = set()
        self._online: dict[PeerId, list[tuple[float, float]]] = {}
        self._totals: dict[PeerId, Totals] = {}
        self._slots = self._slots_up = 0
        self._samples_online = self._samples_stepping = 0
        for machine in world.machines.values():
            rng = random.Random(f"sessions {world.seed} {machine.name}")
            self._online[machine.name] = list(sessions(rng, end))
            for on, off in self._online[machine.name]:
                world.at(on, partial(self._begin, machine))
                if off < end:
                    leave = world.crash if rng.random() < LID_SHARE else world.leave
                    world.at(off, partial(self._stop, machine, leave))

    def _begin(self, machine: Machine) -> None:
        self.joins += 1
        self.world.start(machine)

    def _stop(self, machine: Machine, leave: Callable[[Machine], None]) -> None:
        if machine.node:
            self._totals[machine.name] = self.world.checkers.totals(machine)
        leave(machine)

    def count_from_now(self) -> None:
        world = self.world
        self._since = world.now
        self.joins = 0
        self._records = set(world.records)
        self._sample()

    def _sample(self) -> None:
        stepping = [machine.learner.stepping for machine in self.world.up]
        self._slots += 1
        self._slots_up += any(stepping)
        self._samples_online += len(stepping)
        self._samples_stepping += sum(stepping)
        self.world.at(self.world.now + RESOLUTION_S, self._sample)

    def result(self) -> Volunteers:
        world = self.world
        hours = (self.end - self._since) / 3600
        online_s = {name: self._online_s(name) for name in world.machines}
        merges = [r for digest, r in world.records.items() if digest not in self._records]
        merged_s = self._merged_s(merges)
        shares = [merged_s[name] / spent for name, spent in online_s.items() if spent > 0]
        total_s = sum(online_s.values())
        return Volunteers(
            num_volunteers=len(world.machines),
            hours=hours,
            online=total_s / (self.end - self._since),
            joins=self.joins,
            computing=self._samples_stepping / max(1, self._samples_online),
            merged=sum(merged_s.values()) / total_s if total_s else 0.0,
            merged_median=median(shares) if shares else 0.0,
            uptime=self._slots_up / self._slots,
            merges_per_hour=len(merges) / hours,
            contributors=fmean(record.num_members for record in merges) if merges else 0.0,
            forks=world.checkers.forks,
            fates=self._fates(),
        )

    def _online_s(self, name: PeerId) -> float:
        return sum(max(0.0, off - max(on, self._since)) for on, off in self._online[name])

    def _merged_s(self, merges: Sequence[Record]) -> dict[PeerId, float]:
        """Returns the time of each machine's merged steps, averaged over the fragments."""
        merged_s: dict[PeerId, float] = defaultdict(float)
        for record in merges:
            for name, machine in self.world.machines.items():
                steps = record.tokens_of(name) / machine.learner.tokens_per_step
                merged_s[name] += steps * machine.learner.step_s / NUM_FRAGMENTS
        return merged_s

    def _fates(self) -> dict[str, float]:
        """Returns token shares by outcome. Pending tokens of an offline machine count as lost."""
        world = self.world
        fates: Counter[str] = Counter()
        for name, machine in world.machines.items():
            totals = world.checkers.totals(machine) if machine.node else self._totals.get(name)
            if totals:
                fates["merged"] += totals.merged
                fates["pending" if machine.node else "lost: its session ended"] += totals.pending
                for kind in ("rejected", "lost"):
                    for reason, tokens in getattr(totals, kind).items():
                        fates[f"{kind}: {reason}"] += tokens
        processed = sum(fates.values())
        return {fate: tokens / processed for fate, tokens in fates.most_common()}
