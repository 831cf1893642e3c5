"""Whole nodes on a virtual clock: the owner's node misses the end."""

from pathlib import Path

import pytest
from cases import exhaustive
from machines import NEVER_S, finished, start
from tiny_run import Swarm, new_run, play_swarm

from benchmarks.harness.drifting_trainer import TOKENS_PER_STEP
from p2pdiloco.protocol.ending import is_confirmed


@pytest.mark.parametrize(
    ("strategy", "friends", "is_served"),
    [
        ("quorum", ["anna"], True),
        exhaustive("quorum", ["anna"], False),
        exhaustive("quorum", ["anna", "anna-2"], False),
        exhaustive("quorum", ["anna", "bob"], False),
        exhaustive("gossip", ["anna"], False),
        exhaustive("gossip", ["anna", "anna-2"], True),
        exhaustive("gossip", ["anna", "bob"], True),
    ],
    ids=lambda value: "+".join(value) if isinstance(value, list) else None,
)
def test_the_owner_and_a_friend_end_with_one_model(
    tmp_path: Path, strategy: str, friends: list[str], is_served: bool
) -> None:
    async def scenario(swarm: Swarm) -> None:
        start(swarm, "own", *friends)
        await swarm.train(8)
        assert not swarm.nodes["own"].node.state.is_ending
        await swarm.kill("own")
        await finished(swarm, *friends)
        theirs = swarm.digests("anna")
        assert is_confirmed(swarm.nodes["anna"].node.state) == (len(friends) > 1)
        await swarm.kill(*friends)
        start(swarm, "own")
        if not is_served:
            await swarm.train(150)
            assert set(swarm.nodes["own"].node.ending.awaited) == set(map(swarm.peer, friends))
        start(swarm, "anna", loading_s=NEVER_S)
        await finished(swarm, "own", "anna")
        assert swarm.digests("own") == swarm.digests("anna")
        assert swarm.nodes["own"].node.ending.is_final
        if is_served or "bob" in friends:  # else both have trained the rest alone
            assert swarm.digests("own") == theirs

    steps = 12 * new_run().sync.inner_steps
    draft = new_run(end={"tokens": steps * TOKENS_PER_STEP}, sync={"strategy": strategy})
    play_swarm(tmp_path, scenario, draft)
