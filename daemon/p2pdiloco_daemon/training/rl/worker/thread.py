"""Runs the rollout worker in the learner's process, on the base that the learner has loaded.

The worker has trained weights of its own, since it generates with the merged model while the
learner moves on. `learner.child.shared_device` says how the two take turns.
"""

from functools import partial

from transformers import PreTrainedModel

from p2pdiloco.models.hardware.accelerators import float_type, select
from p2pdiloco.models.memory.fit import Precision, product_type
from p2pdiloco.models.sharing import view_of, with_own_weights
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.system.processes.child_thread import serve_in_thread
from p2pdiloco_daemon.training.learner.child.shared_device import SharedDevice
from p2pdiloco_daemon.training.learner.fitting import Choice
from p2pdiloco_daemon.training.memory.worker_needs import plan_worker
from p2pdiloco_daemon.training.rl.worker.assembly import Resources, run_worker
from p2pdiloco_daemon.training.rl.worker.control import WorkerSocket
from p2pdiloco_daemon.training.rl.worker.messages import Start


class WorkerThread:
    """Runs a worker whenever the daemon asks for one.

    It must be made before the learner's model is compiled or steps, and then gives that model the
    hooks through which the worker gets its turns.
    """

    def __init__(self, model: PreTrainedModel, choice: Choice, device: SharedDevice) -> None:
        self._model = view_of(model)
        self._choice = choice
        self._device = device
        device.offer_after_layers(model)

    def start(self, requests_fd: int) -> None:
        run = partial(run_worker, device=self._device, resources_of=self._resources)
        serve_in_thread(requests_fd, run)

    def _resources(self, start: Start, task: Task, _control: WorkerSocket) -> Resources:
        select(start.device)  # Each thread has a current device of its own.
        plan = partial(plan_worker, task.spec, self._choice.device, self._choice.fit)
        return Resources(plan=plan, new_policy=self._new_policy)

    def _new_policy(self, precision: Precision) -> PreTrainedModel:
        dtype = float_type(product_type(precision, self._choice.device.traits))
        return with_own_weights(self._model, dtype)
