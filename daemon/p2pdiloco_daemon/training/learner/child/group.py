"""Runs the built-in learner on several devices, with rank 0 directing the other ranks.

`rank_processes` starts the ranks, `ranks` carries the signals, and `p2pdiloco.learn.parallel`
divides a step among them.
"""

import os
from collections.abc import Callable
from datetime import timedelta
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgpack
import torch
import torch.distributed as dist

from p2pdiloco.errors import UserError
from p2pdiloco.learn.inner_loop import MicroBatchLoop
from p2pdiloco.learn.local_model import LocalModel, StepResult
from p2pdiloco.learn.parallel import Replicas, Shards
from p2pdiloco.models.fragment_tensors import FragmentTensors, LocalFragments
from p2pdiloco.models.hardware.sharding import reshard, shard_model
from p2pdiloco.models.memory.fit import Fit
from p2pdiloco.tasks.base import Score, Task
from p2pdiloco_daemon.system.processes.channel import MessageReader, pack
from p2pdiloco_daemon.training.learner.child.interface import Evaluator, configure
from p2pdiloco_daemon.training.learner.messages import LearnerSettings, Responses
from p2pdiloco_daemon.training.learner.ranks import GroupTensors, Ranks

COLLECTIVE_TIMEOUT = timedelta(minutes=10)
"""The longest wait for another rank within a step, or for it to build its model."""


class _Signal(IntEnum):
    """The operations that rank 0 tells the other ranks to join."""

    STEP = 0
    CONFIGURE = 1
    SAVE = 2
    EVALUATE = 3
    PREDICT = 4


def join_group(rank: int, size: int, device: str, store_fd: int) -> None:
    """Joins the torch.distributed process group of this learner's ranks.

    The ranks find each other through an unnamed file that all have open, and then connect over
    loopback. Tensors on a GPU travel by NCCL, and all others by gloo.
    """
    os.environ.update(
        GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1", NCCL_RAS_ENABLE="0"
    )
    backend = "gloo" if device == "cpu" else "cpu:gloo,cuda:nccl"
    store = dist.FileStore(f"/proc/self/fd/{store_fd}", size)  # type: ignore[attr-defined]
    dist.init_process_group(
        backend, store=store, rank=rank, world_size=size, timeout=COLLECTIVE_TIMEOUT
    )


def build_trainer(task: Task, node_key: str, device: str, fit: Fit, is_sharded: bool) -> LocalModel:
    """Builds this rank's trainer.

    The ranks take turns to load the model, so host memory holds at most one whole copy.
    """
    for turn in range(dist.get_world_size()):
        if turn == dist.get_rank():
            model = task.fitted_model(fit, "cpu" if is_sharded else device)
            if is_sharded:
                shard_model(model, device)
        dist.all_reduce(torch.zeros(1))  # a barrier that keeps no GPU busy
    trainer = task.trainer(model, node_key, device, fit)
    if not isinstance(trainer, MicroBatchLoop):
        raise UserError(
            f"the task of this run trains on one device, since its {type(trainer).__name__} is not "
            "a MicroBatchLoop; leave out --devices"
        )
    trainer.parallelism = Shards() if is_sharded else Replicas()
    return trainer


class Group(LocalFragments):
    """Presents the trainers and evaluators of all ranks as a single trainer and evaluator.

    Rank 0 calls the methods, while the other ranks run `serve`.
    """

    def __init__(self, trainer: LocalModel, evaluator: Evaluator) -> None:
        assert isinstance(trainer.tensors, FragmentTensors)
        self._ranks = Ranks(COLLECTIVE_TIMEOUT)
        self._tensors = GroupTensors(trainer.tensors, self._ranks)
        super().__init__(self._tensors)
        self._trainer = trainer
        self._evaluator = evaluator
        self._is_sharded = isinstance(trainer.parallelism, Shards)

    @property
    def num_steps(self) -> int:
        return self._trainer.num_steps

    @property
    def learning_rate(self) -> float:
        return self._trainer.learning_rate

    def step(self) -> StepResult:
        self._ranks.send(_Signal.STEP)
        result = self._trainer.step()
        if result.tokens:
            self.count_step(result.tokens, result.steps)
        return result

    def configure(self, settings: LearnerSettings) -> None:
        self._ranks.send(_Signal.CONFIGURE)
        self._ranks.shared_bytes(pack(settings))
        configure(self._trainer, settings)

    def save(self, path: Path) -> None:
        self._send_if_sharded(_Signal.SAVE)
        self._trainer.save(path)

    def evaluate(self, sample_share: float = 1.0, digest: str = "") -> Score | None:
        if self._is_sharded:
            self._ranks.send(_Signal.EVALUATE)
            self._ranks.shared_bytes(msgpack.packb((sample_share, digest)))
        return self._run_evaluation(partial(self._evaluator.evaluate, sample_share, digest))

    def answers(self, budget_s: float) -> Responses | None:
        """Returns rank 0's answers, or None if the model is sharded.

        Sharded ranks would fall out of step, because each would end an answer by its own clock.
        """
        return None if self._is_sharded else self._evaluator.answers(budget_s)

    def predictions(self) -> bytes:
        self._send_if_sharded(_Signal.PREDICT)
        return self._run_evaluation(self._evaluator.predictions)

    def serve(self) -> NoReturn:
        """Runs on the other ranks: repeats each operation of rank 0, and sleeps in between."""
        while True:
            signal, _, _ = self._tensors.follow()
            match _Signal(signal):
                case _Signal.STEP:
                    self._trainer.step()
                case _Signal.CONFIGURE:
                    data = self._ranks.shared_bytes(b"")
                    configure(self._trainer, *MessageReader([LearnerSettings]).feed(data))
                case _Signal.SAVE:
                    self._trainer.help_to_save()
                case _Signal.EVALUATE:
                    share, digest = msgpack.unpackb(self._ranks.shared_bytes(b""))
                    self._run_evaluation(partial(self._evaluator.evaluate, share, digest))
                case _Signal.PREDICT:
                    self._run_evaluation(self._evaluator.predictions)

    def _send_if_sharded(self, signal: _Signal) -> None:
        """Signals the other ranks if the model is sharded. With replicas, rank 0 acts alone."""
        if self._is_sharded:
            self._ranks.send(signal)

    def _run_evaluation[T](self, evaluate: Callable[[], T]) -> T:
        """Runs an evaluation, and then restores the sharding of a sharded model."""
        result = evaluate()
        if self._is_sharded:
            reshard(self._trainer.model)
        return result
