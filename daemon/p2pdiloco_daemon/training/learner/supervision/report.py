"""Accumulates the learner's events into the figures and curves that the status shows.

`LearnerReport` covers every learner: its state, its losses, its use of time and its failures. It
also logs the learner's warnings and its fit. `ShareReport` adds the rewards of an RL run, in
which a *share* is one learner's part of a step's episodes. Both extend the status section that they
fill, whose fields `status/` defines.
"""

import logging
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from math import isnan

from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.status.curve import Curve
from p2pdiloco_daemon.system.disk import SaveFailure
from p2pdiloco_daemon.system.processes.channel import ChannelError
from p2pdiloco_daemon.system.processes.diagnostics import Death
from p2pdiloco_daemon.system.processes.watchdog import STARTING, Activity
from p2pdiloco_daemon.system.progress import EXAMPLE, TENSOR, Count, CountFollower, Meter
from p2pdiloco_daemon.system.terminal import ESSENTIAL
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.messages import IncomingEvaluated
from p2pdiloco_daemon.training.learner.supervision import learner as learners

logger = logging.getLogger(__name__)

STILL_S = 60.0
STILL_STEPS = 20
"""A learner is reported as stuck after `STILL_S` or the time of this many steps, whichever is
longer. The watchdog, which restarts it, has its own limits."""
SHARES_KEPT = 32
"""The number of recent results kept for the bootstrap peer, which fetches them after one or several
merges."""
MISMATCH_MAX = 0.05
"""Beyond this many nats per token, the workers' probabilities are too far from the learner's for
rounding to explain it. 16 bits cause about a fiftieth of that."""
REWARD = "reward/training"
_EVALUATING = "Evaluating the model"


@dataclass
class ShareReport(view.Learning):
    """Accumulates the results of the RL shares that one learner, or all learners, processed."""

    names: Sequence[str] = ()
    """The names of the task's reward functions."""
    rewards: Curve = field(default_factory=Curve)
    recent: deque[messages.ShareProcessed] = field(
        default_factory=partial(deque, maxlen=SHARES_KEPT)
    )
    _curves: defaultdict[str, Curve] = field(default_factory=partial(defaultdict, Curve))
    _has_warned: bool = False

    def take(self, *shares: messages.ShareProcessed) -> dict[str, float]:
        """Adds the shares of one step, and returns the step's figures by TensorBoard tag."""

        def total(name: str) -> int:
            """Sums a counter over the shares, such as `num_episodes` for "episodes"."""
            return sum(getattr(share, f"num_{name}") for share in shares)

        step = shares[0].step
        self.step = step
        while self.recent and self.recent[-1].step > step:  # a rollback has undone those steps
            self.recent.pop()
        self.recent += shares
        self.drift = _mean((share.drift, share.num_learnt_from) for share in shares)
        self.episodes += total("episodes")
        self.learnt_from += total("learnt_from")
        self.dropped += total("dropped")
        self.failed += total("failed")
        self.steps_unlearnt = 0 if total("learnt_from") else self.steps_unlearnt + 1

        # A failed episode has no reward, so each share is weighted by its other episodes.
        sized = [(share, share.num_episodes - share.num_failed) for share in shares]
        scored = [(scores_of(share), size) for share, size in sized]
        num_scored = total("episodes") - total("failed")
        num_groups = total("groups")
        self.reward = _mean((share.reward, size) for share, size in sized)
        self.scores = {
            name: _mean((scores[index], size) for scores, size in scored if index in scores)
            for index, name in enumerate(self.names)
        }
        self.answer_tokens = total("tokens") / num_scored if num_scored else None
        self.cut_share = total("cut") / num_scored if num_scored else None
        self.alike_share = total("groups_alike") / num_groups if num_groups else None
        return self._add_to_curves(step)

    def warn_of_mismatch(self, share: messages.ShareProcessed) -> None:
        """Warns, once, if a worker's probabilities are far from those of this node's learner."""
        if share.mismatch > MISMATCH_MAX and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "in step %d, the probabilities that the workers report differ from this learner's "
                "by %.2f nats per token, so the run may learn badly. A member's device may compute "
                "the model wrongly; each member can test theirs with `p2pdiloco doctor --device`",
                share.step,
                share.mismatch,
            )

    def status(self) -> view.Learning:
        curves = {tag: curve.points() for tag, curve in self._curves.items()}
        return view.snapshot(view.Learning, self, curves=curves)

    def _add_to_curves(self, step: int) -> dict[str, float]:
        """Adds the latest figures that are known to their curves, and returns them by tag."""
        figures = {f"rewards/{name}": score for name, score in self.scores.items()} | {
            REWARD: self.reward,
            "completions/tokens": self.answer_tokens,
            "completions/cut": self.cut_share,
            "groups/without_variance": self.alike_share,
        }
        known = {tag: value for tag, value in figures.items() if value is not None}
        for tag, value in known.items():
            curve = self.rewards if tag == REWARD else self._curves[tag]
            curve.add(step, value)
        return known


def scores_of(share: messages.ShareProcessed) -> dict[int, float]:
    """Returns the known scores by the reward function's index. Raises ValueError if malformed."""
    return {index: float(each) for index, each in enumerate(share.scores.split()) if each != "None"}


def _mean(weighted: Iterable[tuple[float, int]]) -> float | None:
    """Returns the weighted mean of (value, weight) pairs, or None if all weights are 0."""
    pairs = [(value, weight) for value, weight in weighted if weight]
    total = sum(weight for _, weight in pairs)
    return sum(value * (weight / total) for value, weight in pairs) if pairs else None


@dataclass
class LearnerReport(view.Learner):
    """The learner's state and statistics, as the daemon knows them from the learner's events."""

    paused: bool = False
    saving: bool = False
    """Whether the learner is writing the inner checkpoint."""
    stepped_at: float | None = None
    """When the learner last took a step, or sent a heartbeat."""
    work: CountFollower = field(default_factory=CountFollower)
    """The load or the evaluation that is under way."""
    steps_taken: int = 0
    """Steps since the daemon started, including those lost in restarts."""
    death: Death | None = None
    """Why the learner last died. It is cleared once a new process steps or waits for rollouts."""
    save_error: SaveFailure | None = None
    """Why the last save of the inner checkpoint failed. It is cleared by a successful save."""
    _has_save_failed: bool = False
    """Whether the save that is under way has failed."""
    losses: Curve = field(default_factory=Curve)
    held_out: Curve = field(default_factory=Curve)
    held_out_per_token: Curve = field(default_factory=Curve)
    accuracies: Curve = field(default_factory=Curve)
    experts: view.Experts | None = None
    why_detached: str = ""
    """Why no script is attached, on a node whose learner is a user's script."""
    shares: ShareReport = field(default_factory=ShareReport)

    def meters(self) -> list[Meter]:
        return [self.work.meter] if self.work.meter else []

    @property
    def is_evaluating(self) -> bool:
        return self.work.meter is not None and self.work.meter.what == _EVALUATING

    def curves(self) -> dict[str, Curve]:
        """Returns the curves over the learner's steps, by the names under which they are saved."""
        return {
            "training": self.losses,
            "held_out": self.held_out,
            "held_out_per_token": self.held_out_per_token,
            "accuracy": self.accuracies,
            "reward": self.shares.rewards,
        }

    def forget_learner(self) -> None:
        """Forgets the state of a learner that was stopped. Its curves and totals go on."""
        self.state = view.LearnerState.STARTING
        self.paused = False
        self.saving = False
        self.stepped_at = None
        self.death = None
        self.work.take(None)

    def take(self, event: learners.LearnerEvent, now: float) -> None:
        if isinstance(
            event, messages.Ready | messages.Evaluated | IncomingEvaluated | learners.Died
        ):
            self.work.take(None)
        match event:
            case messages.Ready():
                self.state = view.LearnerState.WAITING
                self.step = event.step
                self.device = event.device
                self.num_parameters = event.num_parameters
            case messages.StepsDone():
                self._take_steps(event, now)
            case messages.Alive():
                self.stepped_at = now
                self.work.take(_count_of(event))
            case messages.Idle():
                self.state = view.LearnerState.IDLE
                self.death = None
            case learners.ShareQueued() if self.state is view.LearnerState.IDLE:
                self.state = view.LearnerState.TRAINING
                self.stepped_at = now
            case learners.Detached():
                self.state = view.LearnerState.DETACHED
                self.why_detached = event.reason
                self.is_script = True
                self.saving = False
            case learners.Died():
                self.state = view.LearnerState.RESTARTING
                self.last_error = event.reason
                self.death = event.death or Death(event.reason)
                self.restarts += 1
                self.saving = False
            case messages.Saving() | messages.CheckpointFailed():
                self._take_saving(event)
            case _:
                self._take_result(event)

    def _take_saving(self, event: messages.Saving | messages.CheckpointFailed) -> None:
        """Updates `saving` and `save_error`.

        A save sends `Saving(True)`, then `CheckpointFailed` if it fails, and then `Saving(False)`.
        """
        if isinstance(event, messages.Saving):
            if self.saving and not self._has_save_failed:
                self.save_error = None
            self.saving = event.under_way
            self._has_save_failed = False
            return
        self.last_error = event.reason
        if self.saving:  # otherwise an old checkpoint could not be read
            self.save_error = SaveFailure(event.reason, event.is_disk_full)
            self._has_save_failed = True

    def _take_steps(self, event: messages.StepsDone, now: float) -> None:
        self.state = view.LearnerState.TRAINING
        self.step = event.step
        self.stepped_at = now
        self.learning_rate = event.learning_rate
        self.death = None
        self.steps_taken += event.steps
        self.compute_s += event.step_s
        self.compute_queued_s += event.step_queued_s
        self.stall_s += event.stall_s
        self.stall_queued_s += event.stall_queued_s
        # A stall is time between steps. Time spent waiting for a core is left out of the share,
        # because other programs cause it.
        stall_s = self.stall_s - self.stall_queued_s
        total_s = self.compute_s - self.compute_queued_s + stall_s
        self.stall_share = stall_s / total_s if total_s > 0 else 0.0
        if not (self.is_script and isnan(event.loss)):  # a script need not report its loss
            self.losses.add(event.step, event.loss)
            _, self.loss = self.losses.points()[-1]

    def _take_result(self, event: learners.LearnerEvent) -> None:
        """Handles the events that leave the learner's state as it is, and logs some of them."""
        match event:
            case messages.Evaluated():
                self.held_out_loss = event.loss
                self.held_out_examples = event.num_examples or None
                self.evaluation_s += event.seconds
                self.held_out.add(event.step, event.loss)
                self.held_out_loss_per_token = event.loss_per_token
                self.held_out_per_token.add(event.step, event.loss_per_token)
                if not isnan(event.accuracy):
                    self.held_out_accuracy = event.accuracy
                    self.accuracies.add(event.step, event.accuracy)
            case IncomingEvaluated():
                self.evaluation_s += event.seconds
            case messages.Routed():
                self._take_routing(event)
            case messages.Fitted():
                self.fit = _fit(event)
                logger.info("the learner computes in %s (%s)", self.fit.words, event.reason)
                logger.info("training on %s, in %s", self.device, event.precision, extra=ESSENTIAL)
            case messages.Remarked():
                logger.warning("%s", event.text)
            case messages.ShareProcessed():
                self.shares.take(event)
                self.shares.warn_of_mismatch(event)
            case _:
                pass

    def _take_routing(self, event: messages.Routed) -> None:
        try:
            counts = event.counts()
        except ChannelError as error:
            self.last_error = str(error)
            return
        if counts:
            self.experts = view.Experts.of(counts, event.num_layers, event.step, event.steps)

    def note_sleep(self, now: float) -> None:
        """Notes that the node has just woken. Its learner could take no step while it slept."""
        if self.stepped_at is not None:
            self.stepped_at = now

    def stands_still(self, now: float, step_s: float) -> bool:
        """Returns whether the learner should be training, but has been silent for too long."""
        return (
            self.state is view.LearnerState.TRAINING
            and not self.paused
            and self.stepped_at is not None
            and now - self.stepped_at > max(STILL_S, STILL_STEPS * step_s)
        )


def _count_of(beat: messages.Alive) -> Count | None:
    """Returns the progress in a heartbeat, if the learner loads or evaluates."""
    activity = Activity.__members__.get(beat.activity)
    total = beat.num_total or None
    if activity in STARTING:
        return Count("Loading the model", TENSOR, beat.num_done, total)
    if activity is Activity.EVALUATING:
        return Count(_EVALUATING, EXAMPLE, beat.num_done, total)
    return None


def _fit(event: messages.Fitted) -> view.Fit:
    """Returns the learner's fit as the status shows it."""
    facts = asdict(event)
    for name in ("budget_tokens", "compilation", "checkpoints_every_pass"):
        del facts[name]  # the status has these only in words
    return view.Fit(**facts, words=_describe_fit(event))


def _describe_fit(event: messages.Fitted) -> str:
    size = f"{event.budget_tokens:,} tokens" if event.budget_tokens else f"{event.micro_batch_size}"
    if not event.gradient_checkpointing:
        checkpointing = "off"
    elif event.budget_tokens and not event.checkpoints_every_pass:
        checkpointing = "for longer examples"
    else:
        checkpointing = "on"
    words = f"{event.precision}, micro-batches of {size}, gradient checkpointing {checkpointing}"
    if event.offloads_activations:
        words += ", activations offloaded to RAM"
    if event.num_streamed_layers:
        words += f", {event.num_streamed_layers} of the layers streamed from RAM"
    return f"{words}, {event.compilation}" if event.compilation else words
