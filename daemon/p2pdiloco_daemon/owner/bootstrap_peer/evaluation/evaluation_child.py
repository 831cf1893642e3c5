"""The entry point of the evaluation process, which evaluates as a learner does, but takes no steps.

Its arguments are CONTROL_FD MEMORY_FD, and it speaks the learner's messages. After `Start` it loads
the model and reports `Ready`, or `Refused` if the model does not fit. It then answers each
`EvaluateIncoming`, until `Stop`. It builds no trainer, and so holds no gradients and no optimizer.
"""

import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import astuple, replace
from functools import partial

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.models.hardware.accelerators import avoiding_fp16
from p2pdiloco.models.run_model import set_weights
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.optim.merge import Vector
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight.model_placement import (
    ModelPlacement,
    NoRoom,
    load_to_evaluate,
    place_for_evaluation,
)
from p2pdiloco_daemon.system.kernel import work_in_background
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.system.processes.diagnostics import enable_stack_dumps
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.system.processes.watchdog import HEARTBEAT_S, Activity
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.child.heartbeat import heartbeats
from p2pdiloco_daemon.training.learner.child.interface import reply_to
from p2pdiloco_daemon.training.learner.child.process import counting_load, open_run, receive_start
from p2pdiloco_daemon.training.learner.child.task_evaluator import (
    TaskEvaluator,
    keep_example_results,
)
from p2pdiloco_daemon.training.learner.handshake import Refused
from p2pdiloco_daemon.training.learner.messages import EvaluateIncoming, IncomingEvaluated
from p2pdiloco_daemon.training.learner.weights_digest import digest_of

_Answer = Callable[[Sequence[Vector], EvaluateIncoming], IncomingEvaluated]
"""Evaluates these weights as the command asks."""


def main(control_fd: int, memory_fd: int) -> None:
    """Evaluates until it is told to stop, or the daemon is gone."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is left to the daemon.
    work_in_background()
    connection = socket.socket(fileno=control_fd)
    control = LearnerSocket(connection)
    with suppress(EOFError), heartbeats(control.beat):
        start = receive_start(control)
        spec, task = open_run(replace(start, device="cpu"))  # The load activates its own device.
        try:
            placement = place_for_evaluation(spec, start.device, start.budget_bytes)
        except NoRoom as error:
            connection.sendall(pack(Refused(f"the model {error}")))
            return
        if spec.traits.rolls_out:
            answer: _Answer = partial(_play, control, task, placement)
        else:
            answer = _load(control, task, placement)
        memory = SharedTensors(memory_fd, [fragment.size for fragment in fragments_of(spec)])
        control.post(
            messages.SampleCounted(task.num_sample_tokens(), astuple(task.held_out_size()))
        )
        control.post(messages.Ready(sum(map(len, memory.incoming)), placement.device, step=0))
        _serve(control, memory.incoming, answer)


def _serve(control: LearnerSocket, incoming: Sequence[Vector], answer: _Answer) -> None:
    while True:
        control.activity = Activity.WAITING
        control.beat()
        control.wait(HEARTBEAT_S)
        for command in control.commands():
            if not isinstance(command, EvaluateIncoming):
                return
            control.announce(Activity.EVALUATING)
            began_at = time.perf_counter()
            reply = answer(incoming, command)
            control.counts = (0, 0)
            control.post(replace(reply, seconds=time.perf_counter() - began_at))


def _load(control: LearnerSocket, task: Task, placement: ModelPlacement) -> _Answer:
    """Loads the model, and returns the function that evaluates weights in it."""
    with counting_load(control):
        model = load_to_evaluate(task, placement)
    keep_example_results(task, placement.precision, control.count)
    evaluator = TaskEvaluator(control, task, model)

    def answer(anchors: Sequence[Vector], command: EvaluateIncoming) -> IncomingEvaluated:
        set_weights(model, task.spec, anchors)
        return reply_to(command, evaluator, digest_of(anchors))

    return answer


def _play(
    control: LearnerSocket,
    task: Task,
    placement: ModelPlacement,
    anchors: Sequence[Vector],
    command: EvaluateIncoming,
) -> IncomingEvaluated:
    """Plays an RL run's held-out tasks, and returns the negated mean reward as the loss.

    Each call loads a new policy, because a generation engine takes over the model that it is given.
    """
    from p2pdiloco_daemon.training.rl.held_out import HELD_OUT_TASKS, play_unseen

    if command.wants_answers:
        return IncomingEvaluated(0.0, was_evaluated=True, answers="[]")
    control.announce(Activity.PLAYING)
    with avoiding_fp16():
        policy = task.policy(placement.precision, placement.device)
    set_weights(policy, task.spec, anchors)
    played = play_unseen(task.spec, task.files, policy, HELD_OUT_TASKS)
    return IncomingEvaluated(
        -played.reward,
        was_evaluated=True,
        precision=placement.precision,
        num_examples=played.num_tasks,
    )


if __name__ == "__main__":
    enable_stack_dumps()
    try:
        main(*map(int, sys.argv[1:]))
    except P2PDilocoError as error:
        sys.exit(str(error))
