"""The daemon's dispatcher spreads a step over all workers, by their speed, and as the placement
benchmarks do. A worker that is installing weights or is silent delays it only briefly."""

import asyncio
from collections import Counter
from collections.abc import Sequence

import pytest
import rollout_swarm
from cases import exhaustive
from rollout_swarm import ANNA, BERT, CLEO, GROUP_SIZE, NUM_TRAJECTORIES, World, step_of, swarm

from benchmarks.harness.placement import world as benchmark
from benchmarks.harness.placement.engine import Machine, SimulatedEngine
from benchmarks.harness.virtual_clock import run_virtual
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.placement import INSTALL_WAIT_S_MIN, Placement
from p2pdiloco.tasks.rl.dispatch.turns import Action, Event, Load, Place
from p2pdiloco_daemon.training.rl.dispatch.worker_replies import LOAD_S

NAMES = (ANNA, BERT, CLEO)
STEP = 6
"""Anna dispatches it, among two nodes and among three."""
ROWS = 32
MARGIN_S = 0.9
"""The requests that start a step take less than this on the virtual clock."""


def set_speeds(world: World, turn_s: Sequence[float]) -> None:
    for node, seconds in zip(world.nodes.values(), turn_s, strict=True):
        node.worker.turn_s = seconds
        node.worker.num_rows = ROWS


def running(world: World) -> list[int]:
    return [node.worker.num_running for node in world.nodes.values()]


def begun(world: World) -> list[int]:
    """Counts the trajectories of `STEP` whose first turn each worker has generated."""
    workers = (node.worker for node in world.nodes.values())
    return [sum(turn.step == STEP and turn.turn == 0 for turn in w.played) for w in workers]


@pytest.mark.parametrize("num_workers", [2, 3])
@pytest.mark.parametrize("num_groups", [2, 8, exhaustive(48)])
def test_equal_workers_get_equal_shares_of_a_step_of_any_size(
    num_workers: int, num_groups: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollout_swarm, "NUM_GROUPS", num_groups)
    share = min(ROWS, num_groups * GROUP_SIZE // num_workers)

    async def script() -> None:
        async with swarm(World(names=NAMES[:num_workers], version=STEP)) as world:
            set_speeds(world, [1.0] * num_workers)
            await asyncio.sleep(MARGIN_S)
            assert running(world) == [share] * num_workers
            await world.until_version(STEP + 1)
            turns = [node.worker.played.total() for node in world.nodes.values()]
            assert max(turns) <= 1.2 * sum(turns) / num_workers

    run_virtual(script())


@pytest.mark.parametrize("turn_s", [(4.0, 2.0, 1.0), (1.0, 2.0, 4.0), (2.0, 4.0, 1.0)])
@pytest.mark.parametrize("num_groups", [3, 14])
def test_unequal_workers_get_shares_by_their_speed_whichever_reports_first(
    turn_s: tuple[float, ...], num_groups: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollout_swarm, "NUM_GROUPS", num_groups)
    speeds = [1 / seconds for seconds in turn_s]
    shares = [num_groups * GROUP_SIZE * speed / sum(speeds) for speed in speeds]

    async def script() -> None:
        async with swarm(World(version=STEP)) as world:
            set_speeds(world, turn_s)
            await asyncio.sleep(MARGIN_S)
            assert running(world) == pytest.approx(shares, abs=1)

    run_virtual(script())


@pytest.mark.parametrize("late", NAMES)
def test_the_share_of_an_installing_worker_waits_for_it_while_the_others_begin(
    late: PeerId,
) -> None:
    async def script() -> None:
        async with swarm(World(version=STEP)) as world:
            set_speeds(world, [3.0] * 3)
            world.nodes[late].worker.install(STEP - 1)
            await asyncio.sleep(MARGIN_S)
            assert running(world) == [0 if name == late else 4 for name in NAMES]
            world.nodes[late].worker.install(STEP)
            await world.until_version(STEP + 1)
            assert begun(world) == [4, 4, 4]

    run_virtual(script())


def test_the_wait_for_an_install_begins_when_the_first_worker_has_the_weights() -> None:
    async def script() -> None:
        async with swarm(World(version=STEP)) as world:
            set_speeds(world, [3.0] * 3)
            for node in world.nodes.values():
                node.worker.install(STEP - 1)
            await asyncio.sleep(300)
            for node in world.nodes.values():
                node.worker.install(STEP)
                await asyncio.sleep(INSTALL_WAIT_S_MIN / 4)
            await world.until_version(STEP + 1)
            assert begun(world) == [4, 4, 4]

    run_virtual(script())


def test_the_share_of_a_worker_that_never_installs_goes_to_the_others_without_blame() -> None:
    async def script() -> None:
        async with swarm(World(version=STEP)) as world:
            set_speeds(world, [30.0] * 3)
            world.nodes[CLEO].worker.install(STEP - 1)
            await asyncio.sleep(INSTALL_WAIT_S_MIN + MARGIN_S)
            assert running(world) == [6, 6, 0]
            assert not any(w.failures for w in world.nodes[ANNA].dispatcher_.status().workers)

    run_virtual(script())


@pytest.mark.exhaustive
def test_after_a_long_step_an_install_may_take_longer() -> None:
    async def script() -> None:
        world = World(version=STEP - 1, claims=dict.fromkeys(NAMES, ANNA))
        async with swarm(world):
            set_speeds(world, [60.0] * 3)
            await world.until_version(STEP)
            world.nodes[CLEO].worker.install(STEP - 1)
            await asyncio.sleep(4 * INSTALL_WAIT_S_MIN)
            assert running(world) == [4, 4, 0]
            world.nodes[CLEO].worker.install(STEP)
            await asyncio.sleep(MARGIN_S)
            assert running(world) == [4, 4, 4]

    run_virtual(script())


@pytest.mark.parametrize("trouble", ["is down", "is far behind", "is ahead", "dies installing"])
def test_nothing_is_reserved_for_a_worker_that_cannot_be_expected(trouble: str) -> None:
    versions = {"is far behind": STEP - 2, "is ahead": STEP + 1}

    async def script() -> None:
        async with swarm(World(version=STEP)) as world:
            set_speeds(world, [30.0] * 3)
            cleo = world.nodes[CLEO].worker
            cleo.install(versions.get(trouble, STEP - 1))
            cleo.is_up = trouble != "is down"
            await asyncio.sleep(MARGIN_S / 2)
            cleo.is_up = trouble in versions
            await asyncio.sleep(MARGIN_S)
            assert running(world) == [6, 6, 0]

    run_virtual(script())


def test_a_silent_worker_delays_the_step_by_one_request_and_the_others_share_it() -> None:
    async def script() -> None:
        async with swarm(World(version=STEP, deaf={CLEO})) as world:
            set_speeds(world, [30.0] * 3)
            await asyncio.sleep(LOAD_S + MARGIN_S)
            assert running(world) == [6, 6, 0]

    run_virtual(script())


def test_the_status_has_each_workers_share_and_lists_one_that_got_nothing() -> None:
    async def script() -> None:
        async with swarm(World(version=STEP)) as world:
            set_speeds(world, [1.0, 1.0, 1000.0])
            status = world.nodes[ANNA].dispatcher_.status
            await asyncio.sleep(MARGIN_S)
            assert [worker.token_share for worker in status().workers] == [None] * 3
            await world.until_version(STEP + 1)
            total = world.turns_played(STEP).total()
            shares = {name: n.worker.played.total() / total for name, n in world.nodes.items()}
            assert {worker.peer: worker.token_share for worker in status().workers} == shares
            assert shares[CLEO] == 0

    run_virtual(script())


class Like(SimulatedEngine):
    """A replica of the benchmarks that reports the load of one of the daemon's workers."""

    def __init__(self, load: Load, rtt_s: float) -> None:
        super().__init__(Machine("like", 0.02, 0.0002, load.num_rows, load.cache_tokens, rtt_s))
        self._load = load

    def load(self) -> Load:
        return self._load


@pytest.mark.parametrize("turn_s", [(1.0, 1.0, 1.0), (4.0, 2.0, 1.0)])
def test_the_daemon_and_the_benchmarks_begin_a_step_with_the_same_placements(
    turn_s: tuple[float, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    first_decisions: dict[Placement, Counter[PeerId]] = {}
    handle = Placement.handle

    def watched(placement: Placement, event: Event, now: float) -> list[Action]:
        actions = handle(placement, event, now)
        if workers := Counter(each.worker for each in actions if isinstance(each, Place)):
            first_decisions.setdefault(placement, workers)
        return actions

    async def script() -> dict[PeerId, Like]:
        async with swarm(World()) as world:
            set_speeds(world, turn_s)
            loads = {name: await node.worker.load() for name, node in world.nodes.items()}
            await asyncio.sleep(MARGIN_S)
        rtt_s = {name: 0.0 if name == ANNA else rollout_swarm.LATENCY_S for name in NAMES}
        return {name: Like(loads[name].load, rtt_s[name]) for name in NAMES}

    monkeypatch.setattr(Placement, "handle", watched)
    replicas = run_virtual(script())
    workload = benchmark.Workload(step_of(0), [[benchmark.Turn(1, 1, 0.0)]] * NUM_TRAJECTORIES)
    benchmark.World(workload, replicas, benchmark.POLICIES["swarm"]).run()
    of_daemon, of_benchmark = first_decisions.values()
    assert of_daemon == of_benchmark
    assert of_daemon.total() == NUM_TRAJECTORIES
