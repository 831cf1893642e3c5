"""Real shells gossip with the settings of a new run, over limited uplinks, until its end."""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cases import exhaustive

from benchmarks.harness.drifting_trainer import (
    TOKENS_PER_STEP,
    DriftingTrainer,
    distance,
    drifting_swarm,
)
from benchmarks.harness.round_starts import RoundStarts
from benchmarks.harness.virtual_network import VirtualExchange
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import norm
from p2pdiloco.protocol import events, membership
from p2pdiloco.protocol.signed.orders import Amendment, Finish
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import EndSpec, InnerSpec, RunSpec, SyncSpec
from p2pdiloco_daemon.network.client import IDLE_TIMEOUT_S, Unreachable
from p2pdiloco_daemon.status.swarm import Plan

NAMES = ("anna", "bert", "cleo", "dora")
STEP_S = 0.25


def new_swarm(directory: Path, steps: int | None = None, **sync: Any) -> VirtualSwarm:
    """The run ends after so many `steps` of all members together."""
    settings = SyncSpec(**{"strategy": "gossip", **sync})
    spec = with_defaults(RunSpec(name="new", sync=settings))
    end = EndSpec(tokens=steps and steps * TOKENS_PER_STEP)
    tables = {"inner": InnerSpec(schedule="linear"), "end": end}
    return drifting_swarm(directory, dict(spec.sync), outer=spec.outer, **tables)


def start(
    swarm: VirtualSwarm, mbit_s: float, steps_s: tuple[float, ...] = 4 * (STEP_S,)
) -> list[DriftingTrainer]:
    trainers = [DriftingTrainer(fragments_of(swarm.spec), name) for name in NAMES[: len(steps_s)]]
    for name, trainer, step_s in zip(NAMES, trainers, steps_s, strict=False):
        swarm.start(Member(name, trainer, step_s, uplink_mbit_s=mbit_s))
    return trainers


async def until_finished(swarm: VirtualSwarm) -> None:
    for _ in range(300):
        await swarm.train(1)
        if all(shell.finished.is_set() for shell in swarm.shells.values()):
            assert len(set(map(swarm.digests, swarm.shells))) == 1
            assert all(s.node.state.ledger.totals().adds_up for s in swarm.shells.values())
            return
    pytest.fail("the run has not ended")


async def until_the_last_mix(swarm: VirtualSwarm) -> None:
    await swarm.train(0.1)
    while not all(shell.node.strategy.last_mix.has_begun for shell in swarm.shells.values()):
        await swarm.train(0.1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("strategy", ["gossip", "factored"])
def test_rounds_use_most_of_a_slow_link_and_learners_hardly_wait(
    tmp_path: Path, strategy: str
) -> None:
    swarm = new_swarm(tmp_path, strategy=strategy)

    async def scenario() -> None:
        trainers = start(swarm, 0.1)
        await swarm.train(60)
        assert all(0.5 < link.sent_bytes / link.rate / 60 < 0.95 for link in swarm.links.values())
        assert min(trainer.num_steps for trainer in trainers) > 0.95 * 60 / STEP_S
        assert max(distance(swarm, name) for name in NAMES) < 0.2
        state = swarm.shells["anna"].node.state
        assert all(round_.outcome == "mixed" for round_ in state.rounds)
        shown = Plan.of(state.plan, STEP_S)
        assert "median uplink of 0.1 Mbit/s" in shown.period_reason and shown.offers is None

    swarm.play(scenario)


@pytest.mark.parametrize(
    ("wire", "mix2"), [("sparse", "then 1 of 1"), exhaustive("int8", "then 3 of 3")]
)
def test_factored_blocks_in_each_round_where_that_is_cheap(
    tmp_path: Path, wire: str, mix2: str
) -> None:
    swarm = new_swarm(tmp_path, strategy="factored", wire=wire)

    async def scenario() -> None:
        start(swarm, 100, 4 * (6.0,))
        await swarm.train(100)
        rounds = list(swarm.shells["anna"].node.state.rounds)[-5:]
        assert all(mix2 in round_.reason for round_ in rounds)

    swarm.play(scenario)


def num_rounds_on_a_slow_link(directory: Path) -> int:
    swarm = new_swarm(directory)

    async def scenario() -> int:
        start(swarm, 0.1, (0.25, 0.27, 0.29, 0.31))
        await swarm.train(30)
        return swarm.versions()[0]

    return swarm.play(scenario)


@pytest.mark.slow
def test_the_rarer_heartbeats_of_a_slow_link_cost_no_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    num_rounds = num_rounds_on_a_slow_link(tmp_path / "rare")
    monkeypatch.setattr(membership, "STRETCH_MAX", 1)
    assert num_rounds >= num_rounds_on_a_slow_link(tmp_path / "frequent") > 10


def steps_and_disagreement(directory: Path, wait_share: float, **keys: Any) -> tuple[int, float]:
    """Returns a learner's steps in 40 s of pure noise, and the distance between the members' starts
    of a round in the second half of that time."""
    spec = with_defaults(RunSpec(name="new", sync=SyncSpec(strategy="factored")))
    sync = dict(spec.sync) | keys | {"mix2_wait_share": wait_share}
    tables = {"inner": InnerSpec(schedule="linear")}
    swarm = drifting_swarm(directory, sync, outer=spec.outer, **tables)
    starts = RoundStarts()

    async def scenario() -> int:
        trainers = start(swarm, 0.5)
        for trainer in trainers:
            trainer.target = 0.0
        await swarm.train(20)
        for _ in range(100):
            await swarm.train(0.2)
            starts.look_at(swarm)
        return trainers[0].num_steps

    return swarm.play(scenario), starts.mean_distance


@pytest.mark.exhaustive
def test_a_larger_wait_share_gives_more_waiting_and_less_disagreement(tmp_path: Path) -> None:
    runs = [steps_and_disagreement(tmp_path / str(share), share) for share in (0.0, 0.3, 1.0)]
    steps, distances = zip(*runs, strict=True)
    assert steps[0] >= 40 / STEP_S - 1
    assert steps[0] > steps[1] > steps[2]
    assert distances[1] < 0.9 * distances[0]
    assert distances[2] < 0.9 * distances[1]


@pytest.mark.exhaustive
def test_a_dense_mix2_in_pairs_lowers_the_disagreement_by_a_tenth(tmp_path: Path) -> None:
    keys = {"strategy": "gossip", "mix": "GlobalM1LocalM2", "wire": "int8"}
    free_steps, free_distance = steps_and_disagreement(tmp_path / "free", 0.0, **keys)
    steps, distance = steps_and_disagreement(tmp_path / "waiting", 0.5, **keys)
    assert 0.5 * free_steps < steps < free_steps
    assert distance < 0.9 * free_distance


@pytest.mark.exhaustive
def test_a_slower_learner_finds_partners(tmp_path: Path) -> None:
    swarm = new_swarm(tmp_path)

    async def scenario() -> None:
        start(swarm, 100, (STEP_S, STEP_S, STEP_S, 1.1))
        await swarm.train(60)
        rounds = swarm.shells["dora"].node.state.rounds
        assert sum(round_.outcome == "mixed" for round_ in rounds) > 0.7 * len(rounds)

    swarm.play(scenario)


@pytest.mark.exhaustive
def test_the_estimate_of_progress_follows_the_tokens_that_all_have_trained(tmp_path: Path) -> None:
    swarm = new_swarm(tmp_path, steps=10_000)

    async def scenario() -> None:
        trainers = start(swarm, 0.1)
        await swarm.train(20)
        for _ in range(10):
            await swarm.train(0.7)
            trained = TOKENS_PER_STEP * sum(trainer.num_steps for trainer in trainers)
            assert swarm.shells["anna"].node.state.learner.run_tokens == pytest.approx(
                trained, rel=0.1
            )

    swarm.play(scenario)


@pytest.mark.parametrize(
    ("sync", "num_members"),
    [({}, 4), ({"num_fragments": 2}, 3), ({"strategy": "factored"}, 4), ({"mix": "pairwise"}, 2)],
)
def test_after_few_rounds_all_end_with_the_mean_of_the_learners(
    tmp_path: Path, sync: dict[str, Any], num_members: int
) -> None:
    swarm = new_swarm(tmp_path, steps=20 * num_members, **sync)

    async def scenario() -> None:
        start(swarm, 0.2, num_members * (STEP_S,))
        await until_the_last_mix(swarm)
        models = [np.concatenate(swarm.anchors(name)) for name in swarm.shells]
        await until_finished(swarm)
        mean, final = np.mean(models, axis=0), np.concatenate(swarm.anchors("anna"))
        assert norm(final - mean) < 0.1 * norm(models[0] - mean)
        for shell in swarm.shells.values():
            assert shell.node.state.ledger.totals().pending == 0
            assert not any(isinstance(e, events.StateReached) for _, e in shell.node.history)

    swarm.play(scenario)


def order_the_end(swarm: VirtualSwarm) -> None:
    """Gives the order `finish` to anna, from whom the others hear of it."""
    order = swarm.order_log().issue(Finish(), 0, swarm.owner.sign)
    swarm.shells["anna"].post(events.OrdersFound((order,)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("silence_s", "order_after_s", "last_step_s"),
    [
        pytest.param(8, 0, STEP_S, id="silent from the order on"),
        pytest.param(8, 5, STEP_S, id="silent since before the order"),
        pytest.param(22, 18, STEP_S, id="silent for long"),
        pytest.param(0, 1, 45, id="in a slow step"),
        pytest.param(10, 1, 40, id="silent and slow"),
    ],
)
def test_a_member_that_is_held_up_at_the_end_is_part_of_everybodys_mean(
    tmp_path: Path, silence_s: float, order_after_s: float, last_step_s: float
) -> None:
    swarm = new_swarm(tmp_path, num_fragments=2)

    async def scenario() -> None:
        start(swarm, 10, 3 * (STEP_S,))
        await swarm.train(3.25)
        swarm.nodes["cleo"].learner.step_s = last_step_s
        swarm.network.hung.add(swarm.peer("cleo"))
        loop = asyncio.get_running_loop()
        loop.call_later(silence_s, swarm.network.hung.clear)
        loop.call_later(order_after_s, order_the_end, swarm)
        await until_finished(swarm)
        for shell in swarm.shells.values():
            outcomes = [text.partition("last mix: ")[2] for _, text in shell.notes]
            assert outcomes.count("averaged with 2 of 2 partners") == 2

    swarm.play(scenario)


@pytest.mark.parametrize("returns", [False, True])
def test_a_member_that_dies_in_the_last_mix_does_not_hold_up_the_end(
    tmp_path: Path, returns: bool
) -> None:
    swarm = new_swarm(tmp_path, steps=80)

    async def scenario() -> None:
        start(swarm, 0.2)
        await until_the_last_mix(swarm)
        await swarm.kill("dora")
        if returns:
            swarm.start(Member("dora", DriftingTrainer(fragments_of(swarm.spec), "dora"), STEP_S))
        await until_finished(swarm)

    swarm.play(scenario)


@pytest.mark.exhaustive
@pytest.mark.parametrize("after_s", [0.5, 5.5])
def test_a_run_whose_end_is_moved_mixes_on_and_ends_again(tmp_path: Path, after_s: float) -> None:
    swarm = new_swarm(tmp_path, steps=80)

    async def scenario() -> None:
        start(swarm, 0.2)
        await until_the_last_mix(swarm)
        await swarm.train(after_s)
        before = distance(swarm, "anna")
        later = Amendment(end_tokens=400 * TOKENS_PER_STEP)
        order = swarm.order_log().issue(later, 0, swarm.owner.sign)
        swarm.shells["anna"].post(events.OrdersFound((order,)))
        await until_finished(swarm)
        assert distance(swarm, "anna") < 0.8 * before

    swarm.play(scenario)


@pytest.mark.exhaustive
def test_a_learner_that_stands_still_has_no_part_in_the_final_model(tmp_path: Path) -> None:
    swarm = new_swarm(tmp_path, steps=1200)

    async def scenario() -> None:
        start(swarm, 0.2, 3 * (STEP_S,))
        await swarm.train(10)
        swarm.shells["cleo"].learner._held.add(-1)  # no install releases it
        await until_the_last_mix(swarm)
        mean = np.mean([np.concatenate(swarm.anchors(name)) for name in NAMES[:2]], axis=0)
        stale = np.concatenate(swarm.anchors("cleo"))
        await until_finished(swarm)
        assert norm(np.concatenate(swarm.anchors("anna")) - mean) < 0.1 * norm(stale - mean)

    swarm.play(scenario)


def delay_vectors(patch: pytest.MonkeyPatch, silence_s: Callable[[str], float]) -> None:
    """Makes each transfer begin with its sender's silence, and time out as the client's does."""
    pull = VirtualExchange.pull_vector

    async def delayed(self: VirtualExchange, peer: str, *arguments: Any) -> object:
        timeout_s = min(IDLE_TIMEOUT_S, arguments[-1] or IDLE_TIMEOUT_S)
        silent_s = silence_s(peer)
        await asyncio.sleep(min(silent_s, timeout_s))
        if silent_s > timeout_s:
            raise Unreachable(f"{peer} is silent")
        return await pull(self, peer, *arguments)

    patch.setattr(VirtualExchange, "pull_vector", delayed)


def test_a_silent_loss_does_not_hold_a_round_for_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = new_swarm(tmp_path, steps=300, strategy="factored")
    rng = random.Random(0)
    share = 0.3
    delay_vectors(monkeypatch, lambda _: np.inf if rng.random() < share else 0.0)

    async def scenario() -> None:
        nonlocal share
        start(swarm, 10, 2 * (STEP_S,))
        await swarm.train(30)
        rounds = swarm.shells["anna"].node.state.rounds
        assert max(round_.duration_s for round_ in rounds) <= 3
        assert any("was lost, but" in round_.reason for round_ in rounds)
        share = 0.0
        await until_finished(swarm)

    swarm.play(scenario)


def test_a_partner_that_is_always_slow_to_answer_is_soon_awaited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = new_swarm(tmp_path)
    delay_vectors(monkeypatch, lambda peer: 6.0 if peer == swarm.peer("bert") else 0.0)

    async def scenario() -> None:
        start(swarm, 10, 2 * (STEP_S,))
        await swarm.train(60)
        rounds = list(swarm.shells["anna"].node.state.rounds)[-5:]
        assert {round_.reason for round_ in rounds} == {"mixed with 1 of 1 partners"}

    swarm.play(scenario)


def test_the_tokens_of_a_member_whose_vectors_never_arrive_stay_pending_until_one_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = new_swarm(tmp_path)
    silences_s = {swarm.peer("anna"): 0.0, swarm.peer("bert"): np.inf}
    delay_vectors(monkeypatch, silences_s.__getitem__)

    async def scenario() -> None:
        start(swarm, 10, 2 * (STEP_S,))
        await swarm.train(15)
        anna, bert = (swarm.shells[name].node.state.ledger for name in NAMES[:2])
        before = bert.totals()
        assert anna.totals().merged > 0 and before.pending == before.processed
        silences_s[swarm.peer("bert")] = 0.0
        await swarm.train(5)
        assert bert.totals().merged >= before.pending and bert.totals().adds_up

    swarm.play(scenario)
