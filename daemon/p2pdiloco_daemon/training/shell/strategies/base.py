"""The base class of a strategy's handlers, which carry out its actions and hear the learner."""

import asyncio
from abc import ABC, abstractmethod
from collections import deque

from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.blocks import unpacked
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco_bootstrap.http.peer_api import GossipSource
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.storage.node_storage import Prepared
from p2pdiloco_daemon.system.processes.watchdog import Activity
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.learner.supervision.delivery import Weights
from p2pdiloco_daemon.training.shell.interface import Shell

_EVALUATING = Activity.EVALUATING.name
SPEED_WINDOW_S = 60.0
"""The speed is measured since the newest sample that is at least this old."""
SPEED_KNOWN_AFTER_S = 5.0


class StrategyHandlers(ABC):
    """Does the I/O of one strategy.

    This base installs fragments and relays the learner's events.
    """

    served: GossipSource | None = None
    """The gossip vectors that peers may fetch from this node, if the strategy has any."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._storage = shell.storage
        self._offered: dict[int, learners.Snapshot] = {}
        """By fragment, the newest learner snapshot that a merge may contain. The learner may keep
        what it has learnt after that snapshot."""
        self._speed: RolloutSpeed | None = None
        """Measures the learner's speed, once the learner has had to wait for rollouts."""
        self._is_evaluating = False

    @abstractmethod
    def carry_out(self, action: actions.Action) -> None:
        """Starts one of the strategy's actions. Its answer is posted as an event."""

    def install(self, action: actions.InstallFragment) -> None:
        """Gives the learner the current state of a fragment, from which it continues to train."""
        p = action.fragment
        learner = self._shell.learner
        state = self._storage.replica.state(p)
        offered = self._offered.pop(p, None)
        assert state, f"fragment {p} is not held"
        if learner is None:
            return
        if action.progress is not None:
            learner.follow(action.progress)
        # A model's buffers, such as batch norm's statistics, keep no local change, because that
        # could make a variance negative.
        keep = 0.0 if self._storage.replica.fragments[p].holds_buffers else action.keep
        lookahead = self._storage.lookahead(p)
        if lookahead or keep:
            start = Weights(state.anchor, lookahead)
            learner.rebase(p, state.version, start, keep, offered)
        else:
            learner.install(p, state.version, state.anchor)

    def on_learner(self, event: learners.LearnerEvent) -> None:  # noqa: C901 (one case for each)
        """Translates a learner's event into the core's.

        Steps and tokens must reach the core in the order in which the learner has reported them.
        """
        post = self._shell.post
        match event:
            case messages.Ready():
                post(events.LearnerStarted(event.overhead_s, event.shares_cores))
            case messages.StepsDone():
                post(self._steps_done(event))
            case messages.Alive(activity) if self._is_evaluating != (activity == _EVALUATING):
                self._is_evaluating = activity == _EVALUATING
                post(events.EvaluatingChanged(self._is_evaluating))
            case messages.BatchesSeen(tag):
                post(events.BatchesSeen(tag))
            case messages.LoopEnded():
                post(events.LoopEnded())
            case messages.Idle() | learners.ShareQueued():
                self._speed = self._speed or RolloutSpeed(_now())
            case messages.Installed(fragment, version, _, tokens, kept_steps, kept_tokens):
                post(events.FragmentInstalled(fragment, version, tokens, kept_steps, kept_tokens))
            case learners.RoundLeft():
                post(events.FragmentInstalled(event.fragment, event.version, event.tokens))
            case learners.Detached() if event.is_first:
                pass
            case learners.Died():
                post(events.LearnerStopped(event.reason))

    def _steps_done(self, report: messages.StepsDone) -> events.StepsDone:
        # This is the usual number of tokens, prompts included, for each token that is learnt.
        factor = self._shell.processed_per_target or 1.0
        has_prompts = factor > 1 and report.processed_tokens > 0
        return events.StepsDone(
            steps=report.steps,
            tokens=report.tokens,
            step_s=report.step_s / report.steps,
            loss=report.loss,
            tokens_per_s=self._speed.after(report.tokens, _now()) if self._speed else None,
            blocks=unpacked(report.blocks),
            typical_tokens=report.processed_tokens / factor if has_prompts else None,
            gradient_norm=report.gradient_norm,
            processed_tokens=report.processed_tokens,
        )

    async def run(self) -> None:  # noqa: B027
        """Does the strategy's background work, if it has any, until it is cancelled."""

    def aggregated(self, round_id: RoundId) -> Prepared | None:
        """Returns the merged contribution of the group that this node leads in a round, if any."""
        return None

    def disagreement(self) -> view.Disagreement | None:
        """Returns the distance to the gossip partners, or None if all replicas are identical."""
        return None


class RolloutSpeed:
    """Measures the tokens per second of an RL learner, which waits for rollouts part of the time.

    It uses elapsed time and not step times, because steps come in bursts, and a step in which no
    episode has an advantage takes only microseconds.
    """

    def __init__(self, now: float) -> None:
        self._tokens = 0
        self._samples = deque([(now, 0)])
        """Pairs of a time and the total tokens at that time, at most one for each second."""

    def after(self, tokens: int, now: float) -> float:
        """Adds these tokens, and returns the tokens per second, or 0 if it is too early to tell."""
        self._tokens += tokens
        last_sampled_at, _ = self._samples[-1]
        if int(now) == int(last_sampled_at) and len(self._samples) > 1:
            self._samples.pop()
        self._samples.append((now, self._tokens))
        while self._samples[1][0] <= now - SPEED_WINDOW_S:
            self._samples.popleft()
        since, tokens_then = self._samples[0]
        elapsed_s = now - since
        return (self._tokens - tokens_then) / elapsed_s if elapsed_s >= SPEED_KNOWN_AFTER_S else 0.0


def _now() -> float:
    return asyncio.get_running_loop().time()
