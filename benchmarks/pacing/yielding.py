"""Late completions of a node whose merges yield to them, do not yield, or are held back.

    python -m benchmarks.pacing.yielding              measures, and stores each block as it ends
    python -m benchmarks.pacing.yielding --rounds 0   only reports
    python -m benchmarks.pacing.yielding --resume     keeps the stored blocks and their target

The daemons, links, quorum and load are those of `benchmarks.pacing.serving`. The run is not paced,
and has the mean period of that benchmark, 16 s. The learners have a real learner's low priority.

A block lasts two periods. Its first merge opens at once, and the second when the nodes find it due.
The next block begins when all merges have ended. A round has a block for each arm, with the same
times and lengths of requests, which are a random stretch of the bursty load.

The analysis is fixed beforehand. There are 8 rounds, and none is left out. The target is twice the
median latency of a warm-up without merges, which is a node's own rule. A block's figure is its late
or failed answers, as a percentage of a mean block's requests. Arms are compared by the 95 %
Student's t interval of the differences within rounds.

It needs root and two otherwise idle cores for 15 minutes.
"""

import argparse
import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise, permutations
from pathlib import Path
from statistics import fmean, median, quantiles

import psutil

from benchmarks.harness.intervals import t_interval
from benchmarks.harness.launchers import Forked
from benchmarks.harness.network.lab import Rate, open_lab
from benchmarks.harness.reporting import WHOLE, machine, read_json, table, write_json, write_report
from benchmarks.links.options import common_parser, noise_run, working_directory
from benchmarks.links.swarm import READY_S, Member, Swarm, run_swarm
from benchmarks.pacing import serving
from benchmarks.pacing.arms import SERVER, Block
from benchmarks.pacing.loads import Schedule
from benchmarks.pacing.yielding_arms import (
    ARMS,
    LEARNER,
    MERGES_FILE,
    NO_MERGES,
    NOT_YIELDING,
    YIELDING,
    YIELDS_FILE,
)
from p2pdiloco.pacing.completions import TARGET_FACTOR
from p2pdiloco.spec import ModelSpec, RunSpec, SyncSpec
from p2pdiloco_daemon.status.view import JsonObject

SWITCHING = Forked((LEARNER,), within="benchmarks.pacing.yielding_arms:switching")
SYNC = SyncSpec(num_fragments=1, inner_steps=64, quorum=2)
LINK = Rate(up=50, down=50)
ROUNDS = 8
BLOCK_S = 2 * SYNC.inner_steps * serving.STEP_S
OPENING_SHARE = 3 / 4
"""Merges open only in this first share of a block, since a later one would outlast the requests."""
WARM_UP_BLOCKS = 1.5
SKIPPED_S = 100.0
"""A load always begins with a pause. After this long, it is at a random point of its rhythm."""
SETTLE_S = 30.0
"""The longest wait for a block's merges to end."""


def load_of(seed: int, length_s: float) -> Schedule:
    """Returns a stretch of the bursty load."""
    whole = Schedule.drawn("bursty", seed, SKIPPED_S + length_s)
    bursts = tuple((start - SKIPPED_S, end - SKIPPED_S) for start, end in whole.bursts)
    return replace(whole, length_s=length_s, bursts=bursts)


def blocks_of(seed: int, num_rounds: int, block_s: float) -> list[Block]:
    """Returns each round's blocks. Six rounds have every order of the arms."""
    orders = list(permutations(ARMS))
    random.Random(seed).shuffle(orders)
    return [
        Block(arm, 0.0, load_of(seed + 1 + index, block_s))
        for index in range(num_rounds)
        for arm in orders[index % len(orders)]
    ]


def measure(spec: RunSpec, options: argparse.Namespace, path: Path) -> None:
    stored: JsonObject = read_json(path) if options.resume else {}
    num_done = len(stored.setdefault("blocks", []))
    blocks = blocks_of(options.seed, options.rounds, options.seconds)[num_done:]
    part = f"from block {num_done + 1}" if num_done else WHOLE
    if not blocks:
        return

    async def script(swarm: Swarm) -> JsonObject:
        swarm.give_weights(hosts)
        server = await swarm.join(hosts[0], serving.STEP_S, flags=("--serve",))
        await swarm.join(hosts[1], serving.STEP_S)
        if not await swarm.until(lambda: serving.is_serving(server), READY_S):
            raise RuntimeError(f"the node does not serve after {READY_S:.0f} s")
        await swarm.release()
        serving.pin(server.host.process_ids(), cores[:1])
        serving.pin([os.getpid(), *hosts[1].process_ids(), *first.process_ids()], cores[1:])
        stored.setdefault("target_s", await _warm_up(swarm, options.seed, options.seconds))
        for block in blocks:
            found = await _run_block(swarm, block)
            stored["blocks"].append(found | machine())
            write_json(path, stored, {"spec": spec, "options": options}, part)
            late = f"{num_late(found, stored['target_s'])} of {len(found['token_s'])} late"
            print(f"{block.arm}: {late}, merges of {found['merges_s']} s", flush=True)
        return {"statuses": await swarm.statuses()}

    cores = sorted(os.sched_getaffinity(0))[:2]
    os.sched_setaffinity(0, cores)  # With a core to spare, the node would see no need to yield.
    with working_directory("yielding", options.keep) as directory, open_lab() as lab:
        first = lab.public("first")
        hosts = [lab.public(name, LINK) for name in (SERVER, "peer")]
        run_swarm(spec, first, directory, script, SWITCHING)


async def _warm_up(swarm: Swarm, seed: int, block_s: float) -> float:
    """Lets the nodes time one merge, and then returns the latency target."""
    probe = swarm.members[0].probe

    async def has_merged() -> bool:
        return any(state["version"] for state in probe.events("state"))

    _switch(probe.directory / MERGES_FILE, is_on=True)
    if not await swarm.until(has_merged, READY_S):
        raise RuntimeError(f"the nodes have not merged after {READY_S:.0f} s")
    load = load_of(seed, WARM_UP_BLOCKS * block_s)
    found = await _run_block(swarm, Block(NO_MERGES, 0.0, load))
    return TARGET_FACTOR * median(_latencies_s([found]))


async def _run_block(swarm: Swarm, block: Block) -> JsonObject:
    server = swarm.members[0]
    directory = server.probe.directory
    paused_before_s = await _paused_s(server)
    cpu_before_ms = _cpu_ms(server)
    started = time.monotonic()
    _switch(directory / YIELDS_FILE, is_on=block.arm == YIELDING)
    _switch(directory / MERGES_FILE, is_on=block.arm != NO_MERGES)
    asking = asyncio.create_task(asyncio.to_thread(_ask, server, block, started))
    await asyncio.sleep(OPENING_SHARE * block.load.length_s)
    _switch(directory / MERGES_FILE, is_on=False)
    answers = await asking
    merges = await _merges(swarm, started)
    cpu_ms = _cpu_ms(server) - cpu_before_ms
    return {
        "arm": block.arm,
        "paused_s": round(await _paused_s(server) - paused_before_s, 2),
        "processes_cpu_ms": sorted(cpu_ms.values(), reverse=True),
        **merges,
        "token_s": answers,
    }


def _switch(path: Path, *, is_on: bool) -> None:
    if is_on:
        path.touch()
    else:
        path.unlink(missing_ok=True)


def _ask(server: Member, block: Block, started: float) -> serving.Answers:
    answers: serving.Answers = []
    asking = serving.ask_all([block], started, lambda _, found: answers.extend(found))
    server.host.call(lambda: asyncio.run(asking))
    return answers


async def _merges(swarm: Swarm, started: float) -> JsonObject:
    """Waits until the server serves the merges opened since `started`, and returns their times."""
    server = swarm.members[0]
    events = [event for each in swarm.members for event in each.probe.events("opened", started)]
    opened = sorted((event["at"], event["version"]) for event in events if event["at"] >= 0)
    opened_at = {version: at for at, version in opened}

    async def are_served() -> bool:
        served = (await server.status())["rollouts"]["policy_version"] or 0
        return all(version <= served for version in opened_at)

    await swarm.until(are_served, SETTLE_S)
    held = [each for each in server.probe.events("state", started) if each["version"] in opened_at]
    return {
        "opened_at": [round(at, 2) for at, _ in opened],
        "merges_s": [round(each["at"] - opened_at[each["version"]], 2) for each in held],
        "led": sum(each["at"] >= 0 for each in server.probe.events("merge", started)),
    }


async def _paused_s(server: Member) -> float:
    return float((await server.status())["rollouts"]["merges_paused_s"])


def _cpu_ms(server: Member) -> Counter[int]:
    """Returns the CPU time of each of the node's processes, by process id."""
    used = Counter[int]()
    for process_id in server.host.process_ids():
        with suppress(psutil.NoSuchProcess):
            times = psutil.Process(process_id).cpu_times()
            used[process_id] = round(1e3 * (times.user + times.system))
    return used


def num_late(block: JsonObject, target_s: float) -> int:
    return sum(token_s is None or token_s > target_s for token_s in block["token_s"])


def _latencies_s(blocks: Sequence[JsonObject]) -> list[float]:
    return [token_s for block in blocks for token_s in block["token_s"] if token_s is not None]


def report(stored: JsonObject) -> str:
    """Compares the stored arms round by round, as the module's docstring lays down."""
    num_rounds = len(stored["blocks"]) // len(ARMS)
    blocks = stored["blocks"][: num_rounds * len(ARMS)]
    target_s = stored["target_s"]
    requests = fmean(len(block["token_s"]) for block in blocks)
    by_arm = {arm: [block for block in blocks if block["arm"] == arm] for arm in ARMS}
    late = {arm: [100 * num_late(b, target_s) / requests for b in by_arm[arm]] for arm in ARMS}

    def excess(arm: str, baseline: str) -> str:
        differences = [a - b for a, b in zip(late[arm], late[baseline], strict=True)]
        return "{:.1f} ({:.1f} to {:.1f})".format(*t_interval(differences))

    def answers_row(arm: str) -> tuple[str, ...]:
        cuts_ms = [1e3 * cut for cut in quantiles(_latencies_s(by_arm[arm]), n=100)]
        points = "" if arm == NO_MERGES else excess(arm, NO_MERGES)
        return arm, f"{fmean(late[arm]):.1f}", points, f"{cuts_ms[49]:.0f}", f"{cuts_ms[94]:.0f}"

    answers = ("arm", "late, %", "points above no merges", "median, ms", "95th percentile, ms")
    merges = ("arm", "merges", "failed", "period, s", "a merge takes, s", "pauses in a block, s")
    introduction = (
        f"{num_rounds} of {ROUNDS} rounds of a block for each arm. A mean block has {requests:.0f}"
        f" requests. An answer is late after {1e3 * target_s:.1f} ms a token. In brackets is the"
        " 95 % interval of the paired differences, by Student's t."
    )
    parts = (
        "# Merges that yield to a node's own completions, live",
        introduction,
        table(answers, map(answers_row, ARMS)),
        f"Yielding saves {excess(NOT_YIELDING, YIELDING)} points.",
        table(merges, [_merges_row(arm, by_arm[arm]) for arm in (NOT_YIELDING, YIELDING)]),
    )
    return "\n\n".join(parts)


def _merges_row(arm: str, blocks: Sequence[JsonObject]) -> tuple[object, ...]:
    merges_s = [seconds for block in blocks for seconds in block["merges_s"]]
    num_failed = sum(len(block["opened_at"]) for block in blocks) - len(merges_s)
    periods_s = [b - a for block in blocks for a, b in pairwise(block["opened_at"])]
    pauses_s = [block["paused_s"] for block in blocks]
    means = [f"{fmean(each):.1f}" if each else "" for each in (periods_s, merges_s, pauses_s)]
    return arm, len(merges_s), num_failed, *means


def main() -> None:
    parser = common_parser(__doc__, seconds=BLOCK_S)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="of three blocks of --seconds")
    parser.add_argument("--seed", type=int, default=2000)
    parser.add_argument("--preset", default="small", help="the model")
    parser.add_argument("--resume", action="store_true", help="keeps the stored blocks")
    options = parser.parse_args()
    path = options.output / "pacing" / "yielding"
    if options.rounds:
        serving.require_lab()
        model = ModelSpec(preset=options.preset)
        draft = RunSpec(name="yielding", model=model, inner=serving.INNER, sync=SYNC)
        measure(noise_run(draft, ["security.robust=false", *options.set]), options, path)
    stored = read_json(path)
    if len(stored.get("blocks", ())) < 2 * len(ARMS):
        raise SystemExit(f"{path}.json has fewer than two rounds; run it with --resume")
    write_report(path, report(stored))


if __name__ == "__main__":
    main()
