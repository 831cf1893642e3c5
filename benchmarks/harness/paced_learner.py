"""A learner process that takes steps by the clock, for nodes of `benchmarks.harness.paced_node`.

Several real learners on few cores would measure how they share them. This one sleeps through its
steps and moves its parameters by noise, so that what is left to measure is what the network takes.
Daemon, exchange, shared memory and the loop at the boundaries between steps are the real ones.
"""

import math
import os
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pdiloco.learn.local_model import StepResult
from p2pdiloco.learn.predictions import BUCKETS, POSITIONS
from p2pdiloco.optim.fragments import Fragment, fragments_of
from p2pdiloco.protocol.blocks import Span
from p2pdiloco.spec import RunSpec
from p2pdiloco.tasks.base import Score
from p2pdiloco_daemon.storage.layout import INNER_CHECKPOINT_FILE
from p2pdiloco_daemon.system.processes.shared_memory import SharedTensors
from p2pdiloco_daemon.training.learner.child.control import LearnerSocket
from p2pdiloco_daemon.training.learner.child.loop import LearnerProcess
from p2pdiloco_daemon.training.learner.child.process import receive_start
from p2pdiloco_daemon.training.learner.messages import Ready

Vector = npt.NDArray[np.float32]

STEP_S = 0.5
STEP_VARIABLE = "PACED_STEP_S"
"""The environment variable that replaces `STEP_S`."""
TOKENS_PER_STEP = 1000
DRIFT = 1e-3
"""Of each parameter, in each step, either way: about what AdamW moves them by."""
NOISE_VALUES_MAX = 1 << 20
"""Noise is drawn once, and added in pieces of this length from random offsets."""


class PacedTrainer:
    """Sleeps through its steps. Their random walk is added only when a fragment is read."""

    def __init__(
        self,
        fragments: Sequence[Fragment],
        step_s: float = STEP_S,
        step_tokens: int = TOKENS_PER_STEP,
    ) -> None:
        self.num_steps = 0
        self.learning_rate = 0.0
        self.steps = [0] * len(fragments)
        self.tokens = [0] * len(fragments)
        self.values: list[Vector] = [np.zeros(f.size, np.float32) for f in fragments]
        self._step_s, self._step_tokens = step_s, step_tokens
        self._variances = [0.0] * len(fragments)
        """Of the noise that has yet to be added."""
        self._rng = np.random.default_rng(os.getpid())
        self._piece_size = min(NOISE_VALUES_MAX, max(f.size for f in fragments))
        self._noise = self._rng.standard_normal(2 * self._piece_size, np.float32)

    def step(self) -> StepResult:
        self.num_steps += 1
        for p in range(len(self.values)):
            self._variances[p] += DRIFT**2
            self.steps[p] += 1
            self.tokens[p] += self._step_tokens
        time.sleep(self._step_s)
        return StepResult(loss=1.0, tokens=self._step_tokens)

    def follow(self, step: int) -> None:
        pass

    def steer(self, rate_factor: float, batch_factor: int) -> None:
        """Its steps stay as they are."""

    def deal(self, spans: Sequence[Span]) -> None:
        """It reads no data."""

    def set_peaks(self, learning_rate: float, muon_learning_rate: float) -> None:
        pass

    def read_fragment(self, p: int, out: Vector) -> None:
        deviation, self._variances[p] = math.sqrt(self._variances[p]), 0.0
        for first in range(0, len(out), self._piece_size):
            piece = self.values[p][first : first + self._piece_size]
            offset = self._rng.integers(self._piece_size)
            piece += deviation * self._noise[offset : offset + len(piece)]
        out[:] = self.values[p]

    def overwrite_fragment(self, p: int, values: Vector) -> None:
        self.values[p][:] = values
        self._variances[p] = self.steps[p] = self.tokens[p] = 0

    def rebase_fragment(self, p: int, base: Vector, share: float, steps: int, tokens: int) -> None:
        self.values[p] *= share
        self.values[p] += base
        self._variances[p] *= share**2
        self.steps[p], self.tokens[p] = steps, tokens

    def add_to_fragment(self, p: int, values: Vector) -> None:
        self.values[p] += values

    def save(self, path: Path) -> None:
        """Writes as many bytes as Adam's two moments have."""
        unfinished = path.with_name(path.name + ".tmp")
        with unfinished.open("wb") as file:
            file.writelines(values.data for values in 2 * self.values)
        unfinished.replace(path)


class NoJudge:
    def evaluate(self, sample_share: float = 1.0, digest: str = "") -> Score:
        return Score(1.0, 1.0)

    def answers(self, budget_s: float) -> None:
        return None

    def predictions(self) -> bytes:
        return np.full((POSITIONS, BUCKETS), 1 / BUCKETS, "<f2").tobytes()


def run_learner(control_fd: int, memory_fd: int, step_s: float = STEP_S) -> None:
    control = LearnerSocket(socket.socket(fileno=control_fd))
    start = receive_start(control)
    spec = RunSpec.model_validate_json(start.spec)
    fragments = fragments_of(spec)
    # A robust run leaves out a member that claims more tokens than a step can have.
    step_tokens = spec.step_tokens_max if spec.security.robust else TOKENS_PER_STEP
    memory = SharedTensors(memory_fd, [fragment.size for fragment in fragments])
    control.post(Ready(sum(f.size for f in fragments), start.device, 0))
    trainer, judge = PacedTrainer(fragments, step_s, step_tokens), NoJudge()
    checkpoint = Path(start.directory) / INNER_CHECKPOINT_FILE
    LearnerProcess(control, memory, trainer, judge, checkpoint).run()


if __name__ == "__main__":
    run_learner(int(sys.argv[1]), int(sys.argv[2]), float(os.environ.get(STEP_VARIABLE, STEP_S)))
