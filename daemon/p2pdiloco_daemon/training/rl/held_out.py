"""Evaluates a policy on tasks that its run has not trained on. This module imports torch."""

import time
from dataclasses import dataclass, replace
from statistics import fmean

from torch.nn import Module

from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import CPU
from p2pdiloco.rollout.engine import Limits
from p2pdiloco.rollout.engines import open_engine
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.rl.local_rollout import play_step
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.training.memory.worker_needs import CACHED_TRAJECTORIES, trajectory_bytes
from p2pdiloco_daemon.training.rl.user_code.task import open_rl_task


@dataclass(frozen=True, slots=True)
class Played:
    """The result of an evaluation."""

    reward: float
    """The mean reward. A failed episode counts as 0."""
    sample: str
    """The text of the first trajectory."""


def play_unseen(spec: RunSpec, files: RunFiles, model: Module, num_tasks: int) -> Played:
    """Plays `num_tasks` held-out tasks once each, at the run's temperature.

    If the run has code of its own, this runs that code.
    """
    with open_rl_task(spec, files, held_out=True) as task:
        rules = rulebook_of(files.localized(spec), "evaluation", 0, task)
        rules = replace(rules, tasks=replace(rules.tasks, num_groups=num_tasks, group_size=1))
        least = CACHED_TRAJECTORIES * trajectory_bytes(spec, "float32", CPU)
        limits = Limits(cache_bytes=max(Limits().cache_bytes, least), num_waiting_max=num_tasks)
        engine = open_engine(model.eval(), limits, time.monotonic, is_exact=False)
        episodes = play_step(engine, rules)
    if all(episode.has_failed for episode in episodes):
        raise UserError(
            "no held-out task got a reward: the prompts are too long, or the task's code fails"
        )
    return Played(fmean(e.reward for e in episodes), rules.tokenizer.decode(episodes[0].tokens))
