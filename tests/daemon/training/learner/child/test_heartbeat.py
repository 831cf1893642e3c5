"""Loads and passes report their progress, and the daemon learns how far a load has come."""

import os
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import get_args

import pytest
import torch
from fused_models import fused
from transformers import AutoModelForCausalLM, LlamaConfig

from p2pdiloco.learn.muon import Muon
from p2pdiloco.models.loader import load_model
from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.packed import Segment
from p2pdiloco_daemon.system.processes.channel import MessageReader
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child import heartbeat, process
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.messages import Ready
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport

CONFIG = LlamaConfig(
    vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=2, num_attention_heads=1
)


class Line:
    """A learner's socket, and the daemon's end of it."""

    def __init__(self, ours: socket.socket, theirs: socket.socket) -> None:
        self.control = LearnerSocket(ours)
        self._theirs = theirs

    def heard(self) -> list[messages.Alive]:
        self.control.post(messages.Idle())  # so that there is something to read
        return MessageReader(get_args(messages.Message)).receive(self._theirs)[:-1]


@pytest.fixture
def line(monkeypatch: pytest.MonkeyPatch) -> Iterator[Line]:
    """Yields the line of a learner whose heartbeat is always due."""
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.0)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield Line(ours, theirs)


def two_layers() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(2, 2, bias=False), torch.nn.Linear(2, 2, bias=False))


def test_each_part_of_a_slow_step_reports(line: Line) -> None:
    model = two_layers()
    with heartbeat.heartbeats(line.control.beat):
        loss = model(torch.ones(2)).sum()
        assert len(line.heard()) == 3
        loss.backward()
        assert len(line.heard()) == 3
        Muon(model.parameters(), lr=0.1, weight_decay=0.0).step()
        assert len(line.heard()) == 1
    model(torch.ones(2)).sum().backward()
    assert not line.heard()


def test_a_quick_step_sends_nothing(line: Line, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", float("inf"))
    with heartbeat.heartbeats(line.control.beat):
        two_layers()(torch.ones(2)).sum().backward()
    assert not line.heard()


def test_a_heartbeat_reads_no_values(line: Line) -> None:
    with torch.device("meta"), heartbeat.heartbeats(line.control.beat):
        two_layers()(torch.ones(2)).sum().backward()
    assert len(line.heard()) == 6


def test_a_fork_does_not_write_to_the_socket(line: Line, monkeypatch: pytest.MonkeyPatch) -> None:
    with heartbeat.heartbeats(line.control.beat), monkeypatch.context() as in_fork:
        in_fork.setattr(os, "getpid", lambda: 0)
        two_layers()(torch.ones(2))
    assert not line.heard()


def test_a_model_that_generates_reports_after_its_layers(line: Line) -> None:
    model = load_model(AutoModelForCausalLM, CONFIG)
    heartbeat.beat_after_layers(model, line.control.beat)
    model(torch.zeros(1, 2, dtype=torch.long))
    assert len(line.heard()) == CONFIG.num_hidden_layers


def test_so_does_the_fused_pass(line: Line) -> None:
    model = load_model(AutoModelForCausalLM, CONFIG)
    passing = fused(model)
    heartbeat.beat_after_layers(model, line.control.beat)
    rows = Rows(model)
    rows.resize(1, 2)
    passing([Segment(0, 0, [0, 0])], rows, [1])
    assert len(line.heard()) == CONFIG.num_hidden_layers


@pytest.mark.slow
def test_a_compilation_is_announced_and_keeps_its_graph_whole(
    line: Line, request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(torch.compiler.reset)  # which also removes the callbacks
    line.control.activity = Activity.TRAINING
    process._announce_compilations(line.control)
    compiled = torch.compile(partial(two_layers()), backend="eager", fullgraph=True)
    with torch.compiler.set_stance("default"), heartbeat.heartbeats(line.control.beat):
        for _ in range(3):
            compiled(torch.ones(2))
    assert [each.activity for each in line.heard()] == ["COMPILING", "TRAINING"]


def test_the_daemon_hears_the_count_of_a_load(line: Line, tmp_path: Path) -> None:
    model = load_model(AutoModelForCausalLM, CONFIG)
    model.save_pretrained(tmp_path)
    with heartbeat.heartbeats(line.control.beat), process.counting_load(line.control):
        load_model(AutoModelForCausalLM, tmp_path)
    report = LearnerReport()
    counts = []
    for message in line.heard():
        report.take(message, 0.0)
        counts += [(meter.done, meter.total) for meter in report.meters()]
    total = len(model.state_dict())
    assert list(dict.fromkeys(counts)) == [(done, total) for done in range(total + 1)]
    report.take(Ready(0, "cpu", 0), 0.0)
    assert not report.meters()
