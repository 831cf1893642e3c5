"""The nodes of one machine are no company for each other."""

from dataclasses import replace
from pathlib import Path

import pytest
from protocol_builders import BOOT, B, C, D, training

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco_daemon.member.cut_off import has_lost_the_swarm
from p2pdiloco_daemon.system.machine_tag import machine_tag
from p2pdiloco_daemon.training.isolation import Isolation

HERE = 1


@pytest.mark.parametrize(
    ("heard", "lost", "is_cut_off"),
    [
        pytest.param({BOOT: HERE}, {C: 2, D: 3}, True, id="an owner without two friends"),
        pytest.param({BOOT: HERE}, {C: 2, D: 2}, False, id="without one, who pauses herself"),
        pytest.param({BOOT: HERE}, {C: HERE, D: HERE}, False, id="all on one machine"),
        pytest.param({BOOT: HERE, B: 4}, {C: 2, D: 3}, False, id="a third friend answers"),
        pytest.param({BOOT: 4}, {C: 2, D: 3}, False, id="a bootstrap peer elsewhere answers"),
        pytest.param({B: HERE}, {C: 2}, True, id="a friend with two nodes"),
        pytest.param({B: HERE}, {}, False, id="who never had a partner"),
        pytest.param({}, {C: 2}, True, id="a single node"),
    ],
)
def test_who_is_cut_off(
    heard: dict[PeerId, int], lost: dict[PeerId, int], is_cut_off: bool
) -> None:
    script = training()
    script.node.state.config = replace(script.node.state.config, machine=HERE)
    for peers in (lost, heard):
        script.wait(60)
        for peer, machine in peers.items():
            script.beat(peer, machine=machine, ready=peer != BOOT, has_learner=peer != BOOT)
    assert has_lost_the_swarm(script.node, Isolation(lost), BOOT in heard) == is_cut_off


def test_a_tag_is_that_of_one_home_in_one_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (ours := machine_tag("a")) == machine_tag("a") != machine_tag("b")
    monkeypatch.setenv("HOME", str(tmp_path / "missing"))
    assert machine_tag("a") != ours
