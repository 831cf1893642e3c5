"""The learner process: it builds the task's trainer and runs `learner.loop` with it.

It exits on `Stop` or when the control socket closes. Its arguments are CONTROL_FD MEMORY_FD, and
its first message is `Start`.
"""

import os
import signal
import socket
import sys
from pathlib import Path

import torch

from p2pdiloco.errors import P2PDilocoError, StoreError
from p2pdiloco.models.presets import num_parameters
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.run_files import RunFiles
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.rl.loop import RlLoop
from p2pdiloco_daemon.children.background import work_in_background
from p2pdiloco_daemon.children.channel import ChannelError
from p2pdiloco_daemon.children.shared_memory import SharedTensors
from p2pdiloco_daemon.learner import messages
from p2pdiloco_daemon.learner.control import Control
from p2pdiloco_daemon.learner.fitting import choose_fit
from p2pdiloco_daemon.learner.loop import LearnerProcess
from p2pdiloco_daemon.learner.messages import Start
from p2pdiloco_daemon.learner.observers import ChangeReporter, TaskEvaluator
from p2pdiloco_daemon.learner.stopwatch import queued_clock
from p2pdiloco_daemon.libraries import quiet_libraries

CHECKPOINT_NAME = "inner.safetensors"
"""In the node's directory: Adam's moments, cursor and step count, not the weights."""


def main(control_fd: int, memory_fd: int) -> None:
    """Runs one learner; returns when it was told to leave or the daemon is gone."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for fd in (control_fd, memory_fd):
        os.set_inheritable(fd, False)
    control = Control(socket.socket(fileno=control_fd))
    try:
        process = _build(receive_start(control), control, memory_fd)
    except EOFError:
        return
    work_in_background()  # not before: importing torch is what everybody waits for
    process.run()


def receive_start(control: Control) -> Start:
    """The first message; the daemon sends nothing more before `Ready`."""
    while True:
        control.wait()
        match control.commands():
            case []:
                continue
            case [Start() as start]:
                return start
            case others:
                raise ChannelError(f"expected Start and nothing else, got {others!r:.80}")


def _build(start: Start, control: Control, memory_fd: int) -> LearnerProcess:
    quiet_libraries()
    torch.set_num_threads(start.threads)
    spec = RunSpec.model_validate_json(start.spec)
    memory = SharedTensors(memory_fd, [fragment.size for fragment in fragments_of(spec)])
    task = open_task(spec, RunFiles.in_directory(Path(start.directory)))
    fit, why_fit = choose_fit(spec, start)
    model = task.model(fit.precision, start.device)
    trainer = task.trainer(model, start.node_key, start.device, fit)
    checkpoint = Path(start.directory) / CHECKPOINT_NAME
    if checkpoint.exists():
        try:
            trainer.load(checkpoint)
        except StoreError as error:
            control.post(messages.CheckpointFailed(str(error)))
    control.post(messages.Ready(num_parameters(model), start.device, trainer.num_steps))
    changes = ChangeReporter(control, task, trainer, why_fit)
    changes.report()
    return LearnerProcess(
        control,
        memory,
        trainer,
        TaskEvaluator(task, model),
        checkpoint,
        start.eval_every_steps,
        queued=queued_clock(),
        shares=trainer.shares if isinstance(trainer, RlLoop) else None,
        after_step=changes.report,
        evaluates_first=True,
    )


if __name__ == "__main__":
    try:
        main(int(sys.argv[1]), int(sys.argv[2]))
    except P2PDilocoError as error:
        sys.exit(str(error))
