"""A second `attach`, as in a notebook's cell that is run again, closes those that it repeats."""

from unittest.mock import Mock

import pytest
from torch import nn

from p2pdiloco_daemon.workflows.attach import swarm


def test_the_earlier_swarms_of_the_model_and_of_the_node_are_both_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    model = nn.Linear(1, 1)
    opened = [Mock(_model=model), Mock(_model=nn.Linear(1, 1))]
    for each in opened:
        each.close = lambda each=each, **_: opened.remove(each)
    monkeypatch.setattr(swarm, "_OPEN", opened)
    swarm._close_earlier(model, Mock(repeats=lambda _: True))
    assert not opened
