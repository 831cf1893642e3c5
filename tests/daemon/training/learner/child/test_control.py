import socket
from dataclasses import replace

from p2pdiloco.protocol.blocks import packed, unpacked
from p2pdiloco_daemon.system.processes.channel import MessageReader
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.messages import StepsDone


def test_summed_steps_keep_all_blocks_that_they_have_begun() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        control = LearnerSocket(ours)
        for spans in ([(5, 7)], [], [(7, 8), (1, 2)]):
            done = StepsDone(1, 1, 10, 0.1, 0.0, 1.0, processed_tokens=25, gradient_norm=0.7)
            control.post(replace(done, blocks=packed(spans)))
        control.drain()
        [summed] = MessageReader([StepsDone]).feed(theirs.recv(1 << 16))
    assert (summed.steps, unpacked(summed.blocks)) == (3, ((5, 8), (1, 2)))
    assert (summed.processed_tokens, summed.gradient_norm) == (75, 0.7)
