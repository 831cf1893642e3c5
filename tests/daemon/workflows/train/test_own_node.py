"""What `train` passes on from the owner's node."""

import pytest

from p2pdiloco_daemon.status.rules.run import LITTLE_GAIN
from p2pdiloco_daemon.system.processes.command import Event
from p2pdiloco_daemon.workflows.train.own_node import _take_event


@pytest.mark.parametrize("follows", [True, False])
def test_the_node_warns_of_little_gain_only_if_the_bootstrap_peer_cannot(
    caplog: pytest.LogCaptureFixture, follows: bool
) -> None:
    for text in (f"{LITTLE_GAIN} It is short.", "The disk is full."):
        _take_event(print if follows else None, Event("warning", text))
    assert "The disk is full." in caplog.text
    assert (LITTLE_GAIN in caplog.text) != follows
