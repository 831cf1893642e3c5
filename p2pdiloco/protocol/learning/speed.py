"""Measures a member's speed, which is its tokens over the last ten minutes of its training.

Each member measures its own speed, and announces it in its heartbeats. All nodes therefore arrive
at the same sum, and at the same time left. These speeds steer no round. Rounds must follow a change
within seconds, so they are planned from the last steps, whose speed is `CoreState.tokens_per_s`.
"""

from collections import deque
from typing import NamedTuple

from p2pdiloco.protocol import events
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat, Speed

WINDOW_S = 600.0
"""The time over which the speed is measured. It spans several merges and long chats."""
MARK_EVERY_S = 5.0
"""The steps by which the window's start moves. They bound the memory of a fast learner."""
GAP_MAX_S = 30.0
"""A longer gap between two events means that this machine has slept, and counts as this."""
ROUGH_STEPS = 50
ROUGH_S = 120.0
ROUGH_SHARE = 1 / 50
"""A speed is rough until it covers `ROUGH_STEPS`, `ROUGH_S` or this share of the run's tokens.

The time serves a slow learner, and the share a short run.
"""


class _Work(NamedTuple):
    """What a learner has done since it started."""

    seconds: float = 0.0
    steps: int = 0
    tokens: float = 0


class SpeedMeter:
    """Keeps `CoreState.speed` up to date.

    Its clock includes what recurs in training, such as evaluations and the waits for merges or
    rollouts. It stands while the learner is paused or rests.
    """

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._done = _Work()
        self._marks = deque([self._done])
        """Earlier values of `_done`. The first is the start of the window."""
        self._seconds = 0.0
        self._running_since: float | None = None

    def update(self, event: events.Event) -> None:
        """Takes in an event, after the rest of the core has handled it."""
        node = self._node
        if self._running_since is not None:
            self._seconds += min(node.now - self._running_since, GAP_MAX_S)
        if isinstance(event, events.StepsDone):
            self._add(event)
        elif isinstance(event, events.LearnerStarted | events.LearnerStopped) or self._has_stopped:
            self._done = _Work()
            self._marks = deque([self._done])
        if not self._done.steps:
            node.speed = None
        is_held = node.pauses_learner or node.learner.is_resting
        self._running_since = node.now if node.speed and not is_held else None

    @property
    def _has_stopped(self) -> bool:
        """Whether a stall has lasted for longer than any one long chat would explain."""
        still_s = self._seconds - self._done.seconds
        return (
            self._node.standstill.is_stalled and bool(self._done.steps) and still_s > WINDOW_S / 2
        )

    def _add(self, event: events.StepsDone) -> None:
        node = self._node
        before = self._done
        # The share of answers varies so much that the `tokens` of 50 chats are still 6 % off.
        tokens = event.typical_tokens or event.tokens
        if not before.steps:
            if not (event.tokens and node.tokens_per_s):
                return
            # The clock starts with the first steps, so that loading the model does not count.
            self._seconds = event.tokens / node.tokens_per_s
        done = _Work(self._seconds, before.steps + event.steps, before.tokens + tokens)
        self._done = done
        marks = self._marks
        if done.seconds >= marks[-1].seconds + MARK_EVERY_S:
            marks.append(before)
        while len(marks) > 1 and marks[1].seconds <= done.seconds - WINDOW_S:
            marks.popleft()
        start = marks[0]
        tokens_per_s = (done.tokens - start.tokens) / (done.seconds - start.seconds)
        node.speed = Speed(tokens_per_s, self._is_rough())

    def _is_rough(self) -> bool:
        done = self._done
        end_tokens = self._node.end_tokens
        if end_tokens and done.tokens >= ROUGH_SHARE * end_tokens:
            return False
        return done.steps < ROUGH_STEPS and done.seconds < ROUGH_S


def speed_in(heartbeat: Heartbeat) -> Speed:
    """Returns the sender's speed, or that of its last steps while its learner is not stepping."""
    return heartbeat.speed or Speed(heartbeat.tokens_per_s, is_rough=False)
