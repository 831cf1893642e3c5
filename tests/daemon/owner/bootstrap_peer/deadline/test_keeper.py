"""On the virtual clock, a swarm's model is exported by its deadline, whoever comes or leaves."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tiny_run import Swarm, TinyTrainer, new_run

from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER
from benchmarks.harness.deadline_run import VirtualOwner
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.optim.fragments import fragments_of

pytestmark = pytest.mark.slow

DUE_S = 1200.0
STEPS_S = {"fast": 2.0, "second": 3.0, "third": 4.0, "slow": 8.0}
OUT_OF_REACH = {"tokens": 10**8}

Members = dict[str, Member]
Story = Callable[[VirtualSwarm, Members], Awaitable[None]]


def play(directory: Path, story: Story, **tables: Any) -> tuple[float, VirtualOwner, Members]:
    """Returns the share of the time that is left after the export."""
    nodes = Swarm(directory, new_run(**{"end": OUT_OF_REACH} | tables))
    members = {
        name: Member(name, TinyTrainer(nodes.fragments, name), step_s)
        for name, step_s in STEPS_S.items()
    }
    owner = VirtualOwner(nodes, DUE_S, result_s=60.0, export_s=30.0)

    async def scenario() -> float:
        start(nodes, Member(BOOTSTRAP_PEER, None))
        async with asyncio.TaskGroup() as tasks:
            exporting = tasks.create_task(owner.export())
            await story(nodes, members)
        return 1 - exporting.result() / DUE_S

    return nodes.play(scenario), owner, members


def start(nodes: VirtualSwarm, *members: Member) -> None:
    VirtualSwarm.start(nodes, *members)


def last_share_of_rate(member: Member) -> float:
    assert isinstance(member.trainer, TinyTrainer)
    rates = [rate for rate, _ in member.trainer.steerings[1:]]
    return rates[-1] / max(rates)


async def fastest_leaves(nodes: VirtualSwarm, members: Members) -> None:
    start(nodes, *members.values())
    await asyncio.sleep(DUE_S / 2)
    await nodes.kill("fast")


async def fastest_comes_late(nodes: VirtualSwarm, members: Members) -> None:
    start(nodes, members["second"], members["slow"], replace(members["fast"], loading_s=DUE_S / 2))


async def friend_never_comes(nodes: VirtualSwarm, members: Members) -> None:
    start(nodes, members["second"], members["slow"])


async def all_pause_for_a_while(nodes: VirtualSwarm, members: Members) -> None:
    start(nodes, members["second"], members["slow"])
    await asyncio.sleep(DUE_S / 4)
    await nodes.kill("second", "slow")
    await asyncio.sleep(DUE_S / 4)
    for name in ("second", "slow"):
        members[name] = replace(members[name], trainer=TinyTrainer(fragments_of(nodes.spec), name))
        start(nodes, members[name])


@pytest.mark.parametrize(
    ("story", "tables"),
    [
        (fastest_leaves, {}),
        pytest.param(fastest_comes_late, {}, marks=pytest.mark.exhaustive),
        pytest.param(all_pause_for_a_while, {}, marks=pytest.mark.exhaustive),
        pytest.param(friend_never_comes, {"sync": {"wait_for": 3}}, marks=pytest.mark.exhaustive),
        pytest.param(fastest_leaves, {"end": {}}, marks=pytest.mark.exhaustive),
        pytest.param(
            fastest_leaves, {"sync": {"strategy": "gossip"}}, marks=pytest.mark.exhaustive
        ),
    ],
)
def test_the_export_ends_just_before_the_deadline_with_the_rate_decayed(
    tmp_path: Path, story: Story, tables: dict[str, Any]
) -> None:
    spare, owner, members = play(tmp_path, story, **tables)
    assert 0 <= spare <= 0.03
    assert owner.evaluated_s == owner.result_s and not owner.log.has_finish
    assert last_share_of_rate(members["second"]) < 0.05


@pytest.mark.exhaustive
def test_a_run_that_fits_is_left_alone(tmp_path: Path) -> None:
    spare, owner, _ = play(tmp_path, friend_never_comes, end={"tokens": 10_000})
    assert spare > 0.5 and not owner.log.orders


@pytest.mark.exhaustive
@pytest.mark.parametrize("leavers", [("slow",), ("second", "slow")])
def test_the_end_does_not_wait_for_members_who_have_gone(
    tmp_path: Path, leavers: tuple[str, ...]
) -> None:
    async def story(nodes: VirtualSwarm, members: Members) -> None:
        start(nodes, members["second"], members["slow"])
        await asyncio.sleep(DUE_S / 2)
        await nodes.kill(*leavers)

    spare, owner, _ = play(tmp_path, story)
    assert 0 <= spare <= 0.03
    assert owner.evaluated_s == (0 if "second" in leavers else owner.result_s)
    assert not owner.log.has_finish, "the run can still be extended"
