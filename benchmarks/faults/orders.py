"""Orders, audits and the end of a run in the simulator, over more seeds than the tests use.

    python -m benchmarks.faults.orders [--seeds N] [PART ...]

The parts are `faults`, `orders`, `end`, `misconduct` and `costs`; those that are not named keep
their stored results. A broken promise ends the run and names its seed. All times are virtual.
"""

import argparse
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from operator import sub
from statistics import median

from benchmarks.harness.reporting import RESULTS, read_json, table, write_json
from p2pdiloco.protocol import wire
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.orders import Finish, Revocation
from p2pdiloco.simulation import misconduct, order_trials
from p2pdiloco.simulation.audits import merged_digest
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.network import HOME_LINKS
from p2pdiloco.simulation.order_trials import STRATEGIES, Outcome
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.trial import run_until
from p2pdiloco.simulation.world import World

OUTPUT = RESULTS / "orders"
NUM_PARAMETERS = 10_000_000
SWARMS = ((4, 600.0), (70, 100.0))
"""Members and measured seconds of the comparison. The second has two-stage merges."""
JOINING_S, DISCOVERY_S, WARM_UP_S = 20.0, 60.0, 110.0
"""Members start within the first time, and look for others as seldom as a daemon ever does."""
TIMES = ["trials", "median, s", "longest, s"]

Rows = list[list[str]]


def _times(outcomes: Iterable[Outcome]) -> list[str]:
    took_s = [outcome.took_s for outcome in outcomes]
    return [str(len(took_s)), f"{median(took_s):.0f}", f"{max(took_s):.0f}"]


def faults(num_seeds: int) -> Rows:
    trials = (
        ("all kinds of fault in a robust run", order_trials.run_robust_trial, 6 * num_seeds),
        ("amendments during outages", order_trials.run_amendment_trial, num_seeds),
        ("a quarter frames a member during outages", misconduct.run_framing_trial, num_seeds),
    )
    rows = [["Promises held under", "trials", "merges"]]
    for name, run, num in trials:
        rows.append([name, str(num), str(sum(len(run(seed).records) for seed in range(num)))])
    return rows


def orders(num_seeds: int) -> Rows:
    rows = [["Until all shut out a revoked member, with outages", *TIMES]]
    for name, first in (("by name", 0), ("by invite", 1)):
        seeds = range(first, 2 * num_seeds, 2)
        rows.append([name, *_times(map(order_trials.run_revocation_trial, seeds))])
    return rows


def end(num_seeds: int) -> Rows:
    rows = [["Until all are finished, with outages", *TIMES, "median without outages, s"]]
    for strategy in STRATEGIES:
        run = partial(order_trials.run_ending_trial, strategy=strategy)
        calm = _times(run(seed, has_outages=False) for seed in range(3))
        rows.append([strategy, *_times(map(run, range(3 * num_seeds))), calm[1]])
    return rows


def misconducts(num_seeds: int) -> Rows:
    rows = [["Until all name 1 of 4, or 2 of 8", *TIMES, "false merges that stay, median"]]
    for kind in misconduct.CONDUCTS:
        outcomes = [misconduct.run_misconduct_trial(seed, kind) for seed in range(num_seeds // 2)]
        num_kept = median(_num_false_merges(outcome.world) for outcome in outcomes)
        rows.append([kind, *_times(outcomes), f"{num_kept:g}"])
    return rows


def _num_false_merges(world: World) -> int:
    return sum(
        record.payload_digest
        != merged_digest(p.attestation.payload_digest for p in record.contributors if p.attestation)
        for record in misconduct.lineages(world, world.up[0])
    )


class MeteredWorld(World):
    """Counts the bytes of messages."""

    message_bytes = 0
    _last: tuple[wire.Message | None, int] = (None, 0)

    def send(self, machine: Machine, peer: PeerId, message: wire.Message) -> None:
        if message is not self._last[0]:
            self._last = message, len(wire.pack(message))
        self.message_bytes += self._last[1]
        super().send(machine, peer, message)

    def counters(self) -> list[int]:
        """Tokens merged and settled, merges, and the bytes of payloads and of messages."""
        totals = [self.checkers.totals(machine) for machine in self.up]
        tokens = sum(t.merged for t in totals), sum(t.processed - t.pending for t in totals)
        return [*tokens, len(self.records), self.network.served_bytes.total(), self.message_bytes]


def costs(_: int) -> Rows:
    heads = ["members", "robust", "tokens merged", "merges", "payloads, kB/s", "messages, kB/s"]
    rows = [[*heads, "revoked member out, s", "end, s"]]
    for num, seconds in SWARMS:
        swarm = Swarm(
            num_machines=num, step_s=1.0, links=HOME_LINKS, discovery_s=DISCOVERY_S, quiet_steps=2
        )
        for is_robust in (False, True):
            settings = swarm.with_defaults(NUM_PARAMETERS)
            world = MeteredWorld(1, replace(settings, is_robust=is_robust, by_invite=is_robust))
            world.start_all(JOINING_S)
            world.run(until=WARM_UP_S)
            measured = [*_share_and_traffic(world, seconds), *_revoke_and_finish(world)]
            rows.append([str(num), "yes" if is_robust else "no", *measured])
    return rows


def _share_and_traffic(world: MeteredWorld, seconds: float) -> list[str]:
    before = world.counters()
    world.run(until=world.now + seconds)
    merged, settled, merges, *sent = map(sub, world.counters(), before)
    rates = (f"{num_bytes / 1e3 / seconds / len(world.up):.1f}" for num_bytes in sent)
    return [f"{merged / settled:.1%}", str(merges), *rates]


def _revoke_and_finish(world: World) -> list[str]:
    revoked, started = world.up[0], world.now
    world.owner.issue(Revocation((revoked.name,)))
    run_until(
        world, started + order_trials.OUT_S, partial(order_trials.is_shut_out, world, revoked)
    )
    out_at = world.now
    world.crash(revoked)
    world.owner.issue(Finish())
    run_until(world, out_at + order_trials.END_S, partial(order_trials.has_ended, world))
    return [f"{out_at - started:.0f}", f"{world.now - out_at:.0f}"]


PARTS: dict[str, Callable[[int], Rows]] = {
    "faults": faults,
    "orders": orders,
    "end": end,
    "misconduct": misconducts,
    "costs": costs,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", default=list(PARTS))
    parser.add_argument("--seeds", type=int, default=8, help="scales the number of trials")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"no part is called {min(unknown)}; choose from {', '.join(PARTS)}")
    results: dict[str, Rows] = read_json(OUTPUT)
    for part in arguments.parts:
        results[part] = heads, *rows = PARTS[part](max(2, arguments.seeds))
        print(table(heads, rows), end="\n\n", flush=True)
        settings = {"seeds": arguments.seeds, "parameters": NUM_PARAMETERS, "swarms": SWARMS}
        write_json(OUTPUT, results, settings, part)
    tables = (table(results[part][0], results[part][1:]) for part in PARTS if part in results)
    intro = "# Orders, audits and the end in simulation\n\n`python -m benchmarks.faults.orders`"
    OUTPUT.with_suffix(".md").write_text("\n\n".join([intro, *tables]) + "\n")


if __name__ == "__main__":
    main()
