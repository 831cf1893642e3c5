"""The interfaces through which the learner's loop uses a task's trainer, evaluator and data."""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from p2pdiloco.protocol.blocks import unpacked
from p2pdiloco_daemon.system.processes.channel import ChannelError
from p2pdiloco_daemon.system.processes.shared_memory import Vector
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.messages import (
    EvaluateIncoming,
    IncomingEvaluated,
    LearnerSettings,
    Responses,
)

if TYPE_CHECKING:  # these import transformers, which an attached script may not need
    from p2pdiloco.learn.local_model import LocalModel, StepResult
    from p2pdiloco.tasks.base import Score


class Fragments(Protocol):
    """The part of `p2pdiloco.models.fragment_tensors.LocalFragments` that `FragmentServer` uses."""

    @property
    def steps(self) -> Sequence[int]: ...

    @property
    def tokens(self) -> Sequence[int]: ...

    def read_fragment(self, p: int, out: Vector) -> None: ...

    def overwrite_fragment(self, p: int, values: Vector) -> None: ...

    def rebase_fragment(
        self, p: int, base: Vector, share: float, steps: int, tokens: int
    ) -> None: ...

    def add_to_fragment(self, p: int, values: Vector) -> None: ...


class Trainer(Fragments, Protocol):
    """The part of `p2pdiloco.learn.inner_loop.InnerLoop` that the learner's loop uses."""

    @property
    def num_steps(self) -> int: ...

    @property
    def learning_rate(self) -> float: ...

    def step(self) -> StepResult: ...

    def save(self, path: Path) -> None: ...


class Evaluator(Protocol):
    """Evaluates the model between steps."""

    def evaluate(self, sample_share: float = 1.0, digest: str = "") -> Score | None:
        """Evaluates this multiple of the standard sample. Returns None if there is no result.

        `digest` names weights that may be evaluated again, on a sample of another size.
        """

    def answers(self, budget_s: float) -> Responses | None:
        """Returns answers to held-out prompts, or None if this learner cannot generate them."""

    def predictions(self) -> bytes: ...


class Feed:
    """Tells the loop when its trainer has something to learn from.

    This base class is the feed of a trainer that reads its own batches, and so never waits.
    """

    @property
    def has_batch(self) -> bool:
        """Whether the trainer can take a step now."""
        return True

    def receive(self, command: messages.Learn) -> None:
        """Receives a piece of training data from the daemon. This base class expects none."""
        raise ChannelError("a share of a step, in a run that learns from text")

    def on_installed(self, version: int) -> None:
        """Notes that the trainer has received this version of the model."""

    def take_results(self) -> Sequence[messages.ShareProcessed]:
        """Returns the results that have not yet been sent to the daemon."""
        return ()


class EmptyFeed(Feed):
    """The feed of a node that has deleted the owner's rows, and restarts if the run resumes."""

    @property
    def has_batch(self) -> bool:
        return False

    def receive(self, command: messages.Learn) -> None:
        """Drops the episodes, as the restart would."""


def reply_to(command: EvaluateIncoming, evaluator: Evaluator, digest: str) -> IncomingEvaluated:
    """Evaluates the weights that the model holds, whose name is `digest`, as the command asks."""
    if command.wants_answers:
        responses = evaluator.answers(command.answers_s)
        if responses is None:
            return IncomingEvaluated(math.nan, was_evaluated=False)
        # A request for answers computes no held-out loss, so NaN stands in for it.
        return IncomingEvaluated(
            math.nan,
            was_evaluated=True,
            answers=json.dumps(responses.answers),
            examples=json.dumps(responses.general_losses),
        )
    score = evaluator.evaluate(command.sample_share, digest)
    if score is None:
        return IncomingEvaluated(math.nan, was_evaluated=False)
    return IncomingEvaluated(
        score.nats_per_token,
        was_evaluated=True,
        accuracy=score.accuracy,
        num_examples=score.num_examples,
        examples=json.dumps(score.reported_examples()),
        has_reused=score.has_reused,
    )


def configure(trainer: LocalModel, settings: LearnerSettings) -> None:
    """Applies those of the settings that are present to the trainer."""
    if settings.progress is not None:
        trainer.follow(settings.progress)
    if settings.peaks:
        trainer.set_peaks(*settings.peaks)
    if settings.factors:
        trainer.steer(*settings.factors)
    if settings.blocks is not None:
        trainer.deal(unpacked(settings.blocks))
