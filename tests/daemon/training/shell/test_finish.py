"""Whole nodes on a virtual clock reach the end of their run, and leave with its model on disk."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from cases import exhaustive
from full_disk import FullDisk
from protocol_builders import A, B
from tiny_run import Swarm, fixed_run, new_run, play_swarm

from benchmarks.harness.drifting_trainer import TOKENS_PER_STEP
from benchmarks.harness.virtual_swarm import Member, VirtualSwarm
from p2pdiloco.protocol.events import Woke
from p2pdiloco.protocol.learning.allowance import Allowance
from p2pdiloco.protocol.ledger import AFTER_END
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.network.client import Refused, Unreachable
from p2pdiloco_daemon.storage.layout import is_undelivered
from p2pdiloco_daemon.training.shell.finish import deliver, final_model_saved, leave_when_finished

END_TOKENS = 100 * TOKENS_PER_STEP


@pytest.mark.exhaustive
@pytest.mark.parametrize("draft", [new_run(end={"tokens": END_TOKENS}), fixed_run(END_TOKENS)])
def test_a_node_leaves_once_the_last_steps_are_merged(tmp_path: Path, draft: RunSpec) -> None:
    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(1)
        said, left = list[str](), asyncio.Event()
        await leave_when_finished(swarm.nodes[A].shell, said.append, left.set)
        assert left.is_set()
        assert said[0].endswith(f"model: p2pdiloco export model --from {tmp_path / A}")
        assert swarm.nodes[A].digests == swarm.nodes[B].digests
        for living in swarm.nodes.values():
            assert living.learner.is_paused and not living.node.state.ledger.totals().pending

    play_swarm(tmp_path, scenario, draft)


def test_a_step_that_is_too_late_for_a_fragment_is_lost_and_not_pending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Allowance, "update", lambda self: False)  # both step on, as scripts do

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(1)
        for living in swarm.nodes.values():
            await living.shell.finished.wait()
            tokens = living.node.tokens
            assert tokens.adds_up and not tokens.pending
            assert tokens.lost == {AFTER_END: tokens.processed - tokens.merged}

    play_swarm(tmp_path, scenario, new_run(end={"tokens": 30 * TOKENS_PER_STEP}))


@pytest.mark.parametrize(
    "bootstrap_peer", ["online", exhaustive("offline"), exhaustive("keeps no model")]
)
def test_a_node_owes_the_final_model_until_the_bootstrap_peer_has_it(
    tmp_path: Path, bootstrap_peer: str
) -> None:
    async def answer(peer: str, *_: object) -> None:
        raise Refused(peer, 404, "") if bootstrap_peer == "keeps no model" else Unreachable()

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A)
        owner, said = Member("first", None), list[str]()
        if bootstrap_peer == "online":
            VirtualSwarm.start(swarm, owner)
        await swarm.train(1)
        shell, state = swarm.nodes[A].shell, swarm.nodes[A].node.state
        state.config = replace(state.config, genesis_donors=(swarm.peer("first"),))
        shell.exchange.get = answer
        await leave_when_finished(shell, said.append, lambda: None)
        assert (
            is_undelivered(tmp_path / A) == ("may lack" in said[0]) == (bootstrap_peer == "offline")
        )
        if bootstrap_peer == "offline":
            delivering = asyncio.create_task(deliver(shell))
            await swarm.train(600)
            assert not delivering.done()
            VirtualSwarm.start(swarm, owner)
            await delivering
            assert swarm.digests("first") == swarm.digests(A) and not is_undelivered(tmp_path / A)

    play_swarm(tmp_path, scenario, new_run(end={"tokens": END_TOKENS}))


@pytest.mark.parametrize("has_met_owner", [True, False])
def test_a_node_that_starts_again_without_the_owner_owes_only_what_it_owed_before(
    tmp_path: Path, has_met_owner: bool
) -> None:
    async def unreachable(*_: object) -> None:
        raise Unreachable

    async def owes_the_model(swarm: Swarm) -> bool:
        shell, state = swarm.nodes[A].shell, swarm.nodes[A].node.state
        state.config = replace(state.config, genesis_donors=(swarm.peer("first"),))
        shell.exchange.get = unreachable
        await leave_when_finished(shell, lambda _: None, lambda: None)
        return is_undelivered(tmp_path / A)

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        if has_met_owner:
            VirtualSwarm.start(swarm, Member("first", None))
        await swarm.train(1)
        assert await owes_the_model(swarm) != has_met_owner
        await swarm.kill(*swarm.nodes)
        swarm.start(A)
        await swarm.train(1)
        assert await owes_the_model(swarm) != has_met_owner

    play_swarm(tmp_path, scenario, new_run(end={"tokens": END_TOKENS}))


@pytest.mark.slow
@pytest.mark.parametrize("had_result", [exhaustive(False), True])
def test_a_node_whose_run_ends_again_waits_for_the_new_result(
    tmp_path: Path, had_result: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A late merge reopens the end for less than the time that the node takes to leave."""

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(1)
        shell = swarm.nodes[A].shell
        num_waits = 0

        async def until_result() -> bool:
            nonlocal num_waits
            num_waits += 1
            if num_waits > 1:
                return True
            with monkeypatch.context() as patch:
                patch.setattr(type(shell.node), "is_finished", False)
                await shell.changes.until(lambda: not shell.finished.is_set())
            shell.post(Woke())
            return had_result

        await leave_when_finished(shell, lambda _: None, lambda: None, until_result=until_result)
        assert num_waits == 2

    play_swarm(tmp_path, scenario, new_run(end={"tokens": END_TOKENS}))


@pytest.mark.slow
def test_a_node_with_a_full_disk_stays_until_the_final_model_is_written(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    disk = FullDisk(monkeypatch)

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(10)
        disk.is_full, living, left = True, swarm.nodes[A], asyncio.Event()
        leaving = asyncio.create_task(leave_when_finished(living.shell, lambda _: None, left.set))
        await living.shell.finished.wait()
        await swarm.train(60)
        assert not left.is_set() and "the final model is only in memory" in caplog.text
        assert not living.shell.has_saved_final_model
        disk.is_full = False
        await leaving
        assert living.shell.has_saved_final_model
        saved = [living.storage.store.load(fragment.index) for fragment in swarm.fragments]
        assert [each.state.digest for each in saved] == living.digests

    play_swarm(tmp_path, scenario, new_run(end={"tokens": END_TOKENS}))


@pytest.mark.parametrize("disk_is", [exhaustive("fine"), "full", exhaustive("mended")])
def test_a_node_that_stops_says_so_if_it_drops_its_model(
    disk_is: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    disk = FullDisk(monkeypatch)

    async def scenario(swarm: Swarm) -> None:
        swarm.start(A, B)
        await swarm.train(10)
        disk.is_full = disk_is != "fine"
        living = swarm.nodes[A]
        await living.shell.finished.wait()
        if disk_is == "mended":
            disk.is_full = False
            await final_model_saved(living.shell)
        living.storage.flush_at_exit()
        await living.storage.disk.run(lambda: None)

    play_swarm(tmp_path, scenario, new_run(end={"tokens": END_TOKENS}))
    assert ("is dropped now that this node stops" in caplog.text) == (disk_is == "full")
