"""Evaluates a policy on tasks that its run has not trained on. This module imports torch."""

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import batched
from statistics import fmean

from torch.nn import Module

from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import CPU
from p2pdiloco.rollout.engine import Limits
from p2pdiloco.rollout.engines import open_engine
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.environments import NO_HELD_OUT_REWARD, Task
from p2pdiloco.tasks.rl.playing import LocalRollout, PlayedTasks
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of
from p2pdiloco.tasks.rl.scoring import Scored, score_conversations
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.training.memory.worker_needs import CACHED_TRAJECTORIES, trajectory_bytes
from p2pdiloco_daemon.training.rl.user_code.task import NO_REWARD, OwnTask, open_rl_task

HELD_OUT_TASKS = 64
"""The number of tasks in an RL evaluation, which are played with fixed sampling noise.

For rewards of 0 or 1, the mean then has a standard error of at most about 0.06.
"""
FAILED_SHARE_MAX = 0.1
"""An evaluation has no result if the code fails on more of its tasks, since the mean of the rest
would not compare with other evaluations."""


@dataclass(frozen=True, slots=True)
class Played:
    """The result of an evaluation."""

    reward: float
    """The mean reward of the tasks that have one."""
    num_tasks: int
    """The number of those tasks."""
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
        engine = open_engine(model.eval(), limits, time.monotonic)
        rollout = LocalRollout(engine, rules)
        rollout.finish()
        return result_of(rollout.played, rl_of(spec).group_size)


def held_out_rules(spec: RunSpec, task: Task | None, num_tasks: int) -> RolloutConfig:
    """Returns the rules by which each of `num_tasks` tasks is played once. Raises UserError.

    `task` draws the held-out rows. None stands for the run's built-in environment.
    """
    contents = task.contents if isinstance(task, OwnTask) else None
    if contents and contents.num_training_rows and not contents.num_held_out_rows:
        raise UserError("the run has too few prompts to hold any out; add more prompts")
    rules = rulebook_of(spec, "evaluation", 0, task)
    return replace(rules, tasks=replace(rules.tasks, num_groups=num_tasks, group_size=1))


def result_of(played: PlayedTasks, group_size: int) -> Played:
    """Scores the played tasks, which may take long. Raises UserError if too many tasks fail.

    Tasks whose reward is None do not count towards that limit, but one task must have a reward.
    """
    batches = list(_scored(played, group_size))
    rewarded = [each for batch in batches for each in batch.episodes if not each.has_failed]
    failures = played.failures + [reason for batch in batches for reason in batch.failures]
    errors = [reason for reason in failures if reason != NO_REWARD.reason]
    num_tasks = len(rewarded) + len(failures)
    if not num_tasks:
        raise UserError("no held-out prompt leaves room for an answer within data.sequence_length")
    if not rewarded or len(errors) > FAILED_SHARE_MAX * num_tasks:
        reason = private((errors or failures)[-1])
        raise UserError(f"{len(failures)} of {num_tasks} {NO_HELD_OUT_REWARD}: {reason}")
    first = min(rewarded, key=lambda episode: episode.trajectory)
    reward = fmean(episode.reward for episode in rewarded)
    return Played(reward, len(rewarded), played.rules.tokenizer.decode(first.tokens))


def _scored(played: PlayedTasks, group_size: int) -> Iterator[Scored]:
    """Scores the tasks in batches of the size that the reward functions get in training.

    One answer can make a whole batch fail, so such a batch is scored again one by one.
    """
    task = played.rules.task
    for batch in batched(played.conversations, group_size, strict=False):
        scored = score_conversations(task, batch)
        if scored.has_reward:
            yield scored
        else:
            yield from (score_conversations(task, [each]) for each in batch)
