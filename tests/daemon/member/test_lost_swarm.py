"""Who pauses after losing the others."""

import pytest
from protocol_builders import BOOT, B, C, D, training

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_daemon.member.cut_off import has_lost_the_swarm
from p2pdiloco_daemon.training.isolation import Isolation


@pytest.mark.parametrize(
    ("is_owner", "heard", "lost", "is_cut_off"),
    [
        pytest.param(True, [], [C, D], True, id="an owner without two friends"),
        pytest.param(True, [], [C], False, id="without one, who pauses herself"),
        pytest.param(True, [], [], False, id="an owner who never had a partner"),
        pytest.param(True, [B], [C, D], False, id="a third friend answers"),
        pytest.param(False, [BOOT], [C, D], False, id="a friend who hears the owner"),
        pytest.param(False, [], [C], True, id="a friend who hears nobody"),
    ],
)
def test_who_is_cut_off(
    is_owner: bool, heard: list[PeerId], lost: list[PeerId], is_cut_off: bool
) -> None:
    script = training(is_owner=is_owner)
    for peers in (lost, heard):
        script.wait(60)
        for peer in peers:
            script.beat(peer, ready=peer != BOOT, has_learner=peer != BOOT)
    assert has_lost_the_swarm(script.node, Isolation(lost), BOOT in heard) == is_cut_off
