"""What a script is told of the commands that it cannot follow."""

import socket

import torch

from p2pdiloco.models.fragment_tensors import FragmentTensors
from p2pdiloco.optim.fragments import Fragment, TensorSlot
from p2pdiloco_daemon.attach.leader import Leader
from p2pdiloco_daemon.attach.link import Attachment
from p2pdiloco_daemon.children.channel import pack
from p2pdiloco_daemon.children.shared_memory import memory_bytes, open_memory_file
from p2pdiloco_daemon.learner.messages import Steer


def test_a_script_is_told_once_that_it_does_not_follow_the_runs_rates() -> None:
    fragment = Fragment(0, (TensorSlot("weight", (4,), 0, False),))
    tensors, said = FragmentTensors({"weight": torch.zeros(4)}, [fragment]), list[str]()
    leader = Leader(None, tensors, "cpu", said.append)
    node, script = socket.socketpair()
    with node, script:
        leader.adopt(Attachment(script, open_memory_file(memory_bytes([4])), ""))
        node.sendall(pack(Steer(0.5, 1)) + pack(Steer(0.25, 1)))
        leader.wait(1.0)
    assert len(said) == 1 and "keeps its own" in said[0]
