"""What a script is told by its node's commands, and what it tells the node."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import torch

from p2pdiloco.models.fragment_tensors import FragmentTensors
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.system.processes.shared_memory import memory_bytes, open_memory_file
from p2pdiloco_daemon.training.learner.messages import (
    Advise,
    Command,
    Install,
    LearnerSettings,
    Linger,
)
from p2pdiloco_daemon.workflows.attach.leader import Leader
from p2pdiloco_daemon.workflows.attach.link import Attachment


@dataclass
class Attached:
    leader: Leader
    node: socket.socket
    said: list[str]

    def receive(self, *commands: Command) -> None:
        self.node.sendall(b"".join(map(pack, commands)))
        self.leader.wait(1.0)

    def step_after(self, seconds: float) -> float:
        self.leader._step_started -= seconds
        return self.leader.after_steps(1, 10, 0.0, 0.0)


@pytest.fixture
def script() -> Iterator[Attached]:
    fragment = Fragment(0, (TensorSlot("weight", (4,), 0, False),))
    tensors, said = FragmentTensors({"weight": torch.zeros(4)}, [fragment]), list[str]()
    leader = Leader(None, tensors, "cpu", said.append)
    node, ours = socket.socketpair()
    with node, ours:
        leader.adopt(Attachment(ours, open_memory_file(memory_bytes([4])), ""))
        yield Attached(leader, node, said)


def test_a_script_is_told_once_that_it_does_not_follow_the_runs_rates(script: Attached) -> None:
    steered = (LearnerSettings(factors=(rate, 1)) for rate in (0.5, 0.25))
    script.receive(LearnerSettings(progress=3), *steered, Advise("change the seed"))
    assert "keeps its own" in script.said[0] and script.said[1:] == ["change the seed"]


def test_a_leaving_script_is_told_how_many_steps_were_not_merged(script: Attached) -> None:
    for version, steps in enumerate((20, 3)):
        script.receive(Install(0, version, version + 1))
        script.leader.tell_unmerged(0)
        script.leader.after_steps(steps, 10, 0.0, 0.0)
    script.leader.tell_unmerged(2)
    (line,) = script.said
    assert "the last 5 of its 25 steps" in line


@pytest.mark.parametrize("is_merged", [True, False])
def test_a_script_leaves_at_its_nodes_word_on_the_last_steps(
    script: Attached, is_merged: bool
) -> None:
    script.receive(Install(0, 0, 1))
    script.leader.has_loop_ended = True
    script.leader.after_steps(7, 10, 0.0, 0.0)
    script.receive(Linger(600.0))
    assert "waiting up to 600 s for the last steps" in script.said.pop()
    script.node.sendall(pack(Install(0, 1, 2)) + pack(Linger(0.0, is_merged)))
    script.leader.linger()
    script.leader.tell_unmerged(0)
    assert ["the last 7 of its 7 steps" in line for line in script.said] == [True] * (not is_merged)


def test_a_node_that_hangs_does_not_hold_its_script(script: Attached) -> None:
    script.receive(Install(0, 0, 1), Linger(0.01))
    script.leader.has_loop_ended = True
    script.leader.after_steps(7, 10, 0.0, 0.0)
    script.leader.linger()
    script.leader.tell_unmerged(0)
    assert "the last 7 of its 7 steps" in script.said[-1]


def test_a_pause_is_no_slow_step_unless_the_next_takes_as_long(script: Attached) -> None:
    assert script.step_after(6000) < 1 and script.step_after(6000) >= 6000


@pytest.mark.exhaustive
def test_a_plain_loop_imports_neither_transformers_nor_the_network() -> None:
    code = (
        "import sys, p2pdiloco; p2pdiloco.attach, p2pdiloco.new_run; "
        "print({'transformers', 'peft', 'datasets', 'hivemind'} & set(sys.modules))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"
