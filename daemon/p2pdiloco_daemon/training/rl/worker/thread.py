"""Runs the rollout worker in the learner's process, on the base that the learner has loaded.

The worker has trained weights of its own, since it generates with the merged model while the
learner moves on. `learner.child.shared_device` says how the two take turns.
"""

from functools import partial

from p2pdiloco.models.hardware.accelerators import select
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.system.processes.child_thread import Exit
from p2pdiloco_daemon.training.learner.child.shared_model import SharedModel
from p2pdiloco_daemon.training.memory.worker_needs import plan_worker
from p2pdiloco_daemon.training.rl.worker.assembly import Resources, run_worker
from p2pdiloco_daemon.training.rl.worker.control import WorkerSocket
from p2pdiloco_daemon.training.rl.worker.messages import Start


def run_thread(shared: SharedModel, control_fd: int, memory_fd: int) -> Exit:
    """Runs one worker. `child_thread.serve_in_thread` calls this."""

    def resources_of(start: Start, task: Task, _control: WorkerSocket) -> Resources:
        select(start.device)  # Each thread has a current device of its own.
        plan = partial(plan_worker, task.spec, shared.choice.device, shared.choice.fit)
        return Resources(plan=plan, new_policy=lambda _precision: shared.new_policy())

    return run_worker(control_fd, memory_fd, shared.device, resources_of)
