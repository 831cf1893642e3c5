"""Evaluates a policy on tasks that its run has not trained on. This module imports torch."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from torch.nn import Module

from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import CPU
from p2pdiloco.rollout.engine import Limits
from p2pdiloco.rollout.engines import open_engine
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.environments import Task
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.local_rollout import play_step
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.training.memory.worker_needs import CACHED_TRAJECTORIES, trajectory_bytes
from p2pdiloco_daemon.training.rl.user_code.task import OwnTask, open_rl_task

HELD_OUT_TASKS = 64
"""The number of tasks in an RL evaluation, which are played with fixed sampling noise.

For rewards of 0 or 1, the mean then has a standard error of at most about 0.06.
"""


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
        rules = held_out_rules(files.localized(spec), task, num_tasks)
        least = CACHED_TRAJECTORIES * trajectory_bytes(spec, "float32", CPU)
        limits = Limits(cache_bytes=max(Limits().cache_bytes, least), num_waiting_max=num_tasks)
        engine = open_engine(model.eval(), limits, time.monotonic, is_exact=False)
        episodes = play_step(engine, rules)
    return Played(mean_reward(episodes), rules.tokenizer.decode(episodes[0].tokens))


def held_out_rules(spec: RunSpec, task: Task | None, num_tasks: int) -> RolloutConfig:
    """Returns the rules by which each of `num_tasks` tasks is played once. Raises UserError.

    `task` draws the held-out rows. None stands for the run's built-in environment.
    """
    contents = task.contents if isinstance(task, OwnTask) else None
    if contents and contents.num_training_rows and not contents.num_held_out_rows:
        raise UserError("the run has too few prompts to hold any out; add more prompts")
    rules = rulebook_of(spec, "evaluation", 0, task)
    return replace(rules, tasks=replace(rules.tasks, num_groups=num_tasks, group_size=1))


def mean_reward(episodes: Sequence[Episode]) -> float:
    """Returns the mean reward of held-out episodes. Raises UserError if all have failed."""
    if all(episode.has_failed for episode in episodes):
        raise UserError(
            "no held-out task got a reward: the prompts are too long, or the task's code fails"
        )
    return fmean(episode.reward for episode in episodes)
