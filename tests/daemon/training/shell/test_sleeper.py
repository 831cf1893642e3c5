"""Whole nodes on a virtual clock: a member ends alone, and gets the real model over a slow link."""

import asyncio
from pathlib import Path

import pytest
from cases import exhaustive
from machines import NEVER_S, finished, start
from tiny_run import Swarm, new_run, play_swarm

from benchmarks.harness.drifting_trainer import TOKENS_PER_STEP
from p2pdiloco.errors import StoreError
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.training.shell.finish import final_model_saved

SLOW_BYTES_PER_S = 4000
POLL_S = 0.25
SHORT_RUN = new_run(end={"tokens": 12 * new_run().sync.inner_steps * TOKENS_PER_STEP})


def held(swarm: Swarm, name: str) -> list[str]:
    return [head.digest for head in swarm.nodes[name].node.state.heads]


def exported(swarm: Swarm, name: str) -> list[str]:
    return [head.digest for head in saved_heads(swarm.directory / name)]


async def end_apart(swarm: Swarm) -> None:
    """Ends the run without Anna, who then trains its rest alone and serves that."""
    start(swarm, "own", "anna")
    await swarm.train(8)
    await swarm.nodes["anna"].shell.leave(1.0)
    await swarm.kill("anna")
    await finished(swarm, "own")
    await swarm.kill("own")
    start(swarm, "anna")
    await finished(swarm, "anna")
    assert not swarm.nodes["anna"].node.ending.is_final


async def fetch_a_part(swarm: Swarm) -> None:
    before = held(swarm, "anna")
    start(swarm, "own")
    await swarm.train(0.01)
    swarm.links[swarm.peer("own")].rate = SLOW_BYTES_PER_S
    while held(swarm, "anna") == before:
        await swarm.train(POLL_S)
    assert held(swarm, "anna") != held(swarm, "own")


async def watch_the_change(swarm: Swarm, old: list[str], tokens: int) -> None:
    node = swarm.nodes["anna"].node
    assert node.state.change
    while node.state.change:
        assert node.state.is_ending
        assert node.strategy.tokens_merged == tokens
        assert exported(swarm, "anna") == old
        await swarm.train(POLL_S)


@pytest.mark.parametrize("killed", [exhaustive("nobody"), exhaustive("own"), "anna"])
def test_a_sleeper_has_its_old_model_or_the_sealed_one(tmp_path: Path, killed: str) -> None:
    async def scenario(swarm: Swarm) -> None:
        await end_apart(swarm)
        old = held(swarm, "anna")
        tokens = swarm.nodes["anna"].node.strategy.tokens_merged
        async with asyncio.timeout(600):
            await fetch_a_part(swarm)
            sealed = held(swarm, "own")
            if killed != "nobody":
                await swarm.kill("own")
            if killed == "anna":
                await swarm.kill("anna")
                start(swarm, "anna", loading_s=NEVER_S)
            else:
                await watch_the_change(swarm, old, tokens)
        await finished(swarm, "anna")
        if killed != "nobody":
            assert held(swarm, "anna") == exported(swarm, "anna") == old
            assert not swarm.nodes["anna"].node.ending.is_final
            start(swarm, "own")
            await swarm.train(30)
        assert held(swarm, "anna") == exported(swarm, "anna") == sealed
        assert swarm.nodes["anna"].node.ending.is_final

    play_swarm(tmp_path, scenario, SHORT_RUN)


@pytest.mark.exhaustive
def test_a_disk_that_fills_during_the_change_keeps_the_old_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise StoreError("the disk is full")

    async def scenario(swarm: Swarm) -> None:
        await end_apart(swarm)
        old = held(swarm, "anna")
        await fetch_a_part(swarm)
        with monkeypatch.context() as full_disk:
            full_disk.setattr(swarm.nodes["anna"].storage.store, "_write", refuse)
            await swarm.train(10)
            await finished(swarm, "anna")
            assert held(swarm, "anna") == held(swarm, "own")
            assert exported(swarm, "anna") == old
        await final_model_saved(swarm.nodes["anna"].shell)
        assert exported(swarm, "anna") == held(swarm, "own")

    play_swarm(tmp_path, scenario, SHORT_RUN)


def test_a_fallback_that_waits_for_a_newcomers_model_does_not_block_it(tmp_path: Path) -> None:
    """A trial can begin when only some fragments have arrived."""

    async def scenario(swarm: Swarm) -> None:
        swarm.start("anna")
        await swarm.train(2)
        swarm.start("bob", has_genesis=False)
        await swarm.train(0.01)
        newcomer = swarm.nodes["bob"]
        assert not any(newcomer.states)
        async with newcomer.storage.fallback_lock:
            await swarm.train(25)
            assert all(newcomer.states)

    play_swarm(tmp_path, scenario, new_run())
