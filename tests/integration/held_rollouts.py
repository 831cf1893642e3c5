"""Nodes whose workers stand still in mid-answer on request, and that keep what they learn from.

The files are in the swarm's folder, which holds each node's home.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from benchmarks.harness.launchers import Forked
from p2pdiloco.rollout.engine import Engine
from p2pdiloco.rollout.request import Progress
from p2pdiloco.tasks.rl.episodes import unpack
from p2pdiloco_daemon.training.learner.supervision.learner import Learner
from p2pdiloco_daemon.training.rl.worker import worker

LAUNCHER = Forked(within=f"{__name__}:holding")
HOLD, HELD, LEARNT = "hold-{step}", "held-{pid}", "learnt-{step}-{trajectory}-{pid}"

_step, _learn = Engine.step, Learner.learn
_versions_with_a_turn: set[int] = set()


@contextmanager
def holding() -> Iterator[None]:
    with (
        patch.object(Engine, "step", _held_step),
        patch.object(Learner, "learn", _kept_learn),
        patch.object(worker, "ROWS_MAX", 4),  # so that every worker gets turns, in several batches
    ):
        yield


def _held_step(engine: Engine) -> list[Progress]:
    """Stands still once a turn has ended and another has begun. The worker goes on with checks."""
    folder = Path.home().parent
    has_begun = any(len(r.tokens) > len(r.request.prompt) for r in engine.scheduler.running)
    is_due = has_begun and engine.version in _versions_with_a_turn
    if is_due and (folder / HOLD.format(step=engine.version)).exists():
        (folder / HELD.format(pid=os.getpid())).touch()
        time.sleep(0.02)
        return []
    progress = _step(engine)
    if any(each.finish for each in progress):
        _versions_with_a_turn.add(engine.version)
    return progress


def _kept_learn(learner: Learner, step: int, episodes: Sequence[bytes], growth: int) -> bool:
    for data in episodes:
        name = LEARNT.format(step=step, trajectory=unpack(data).trajectory, pid=os.getpid())
        (Path.home().parent / name).write_bytes(data)
    return _learn(learner, step, episodes, growth)
