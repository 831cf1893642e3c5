"""Measures a member's speed, which is its tokens over the last ten minutes of its training.

Each member measures its own speed, and announces it in its heartbeats. All nodes therefore arrive
at the same sum, and at the same time left. These speeds steer no round. Rounds must follow a change
within seconds, so they are planned from the last steps, whose speed is `CoreState.tokens_per_s`.

`SpeedMeter` measures our own speed, and `SpeedBounds` caps those that the others announce. An RL
learner also announces its *learning speed*, by which the rollouts are shared out.

The time left is the tokens that are not yet merged, divided by the sum of the speeds. It therefore
assumes that all work is merged.
"""

from collections import deque
from collections.abc import Mapping
from statistics import median_high
from typing import NamedTuple

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Heartbeat, Speed

WINDOW_S = 600.0
"""The time over which the speed is measured. It spans several merges, and even very slow steps."""
MARK_EVERY_S = 5.0
"""The window's start advances in jumps of this long, so that few marks have to be kept."""
GAP_MAX_S = 30.0
"""A longer gap between two events means that this machine has slept, and counts as this."""
ROUGH_STEPS = 50
ROUGH_S = 120.0
ROUGH_SHARE = 1 / 50
"""A speed is rough until it covers `ROUGH_STEPS`, `ROUGH_S` or this share of the run's tokens.

The time serves a slow learner, and the share a short run.
"""

MERGES_TIMED = 8
"""The merges whose median gives a member's merged speed. It then ignores a few pauses."""
HEADROOM = 2.0
"""A speed is believed up to this multiple of the merged one, which varies with the chats."""

VERSIONS_VALID = 8
"""A learning speed is forgotten after this many merges, so a too slow member is tried again."""
BEHIND_S = 10.0
"""An RL learner is behind after this long without taking a new version. An idle one takes it at
once."""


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
        """Whether a stall has lasted for longer than a step on a very long example could take."""
        still_s = self._seconds - self._done.seconds
        return self._node.stall.is_stalled and bool(self._done.steps) and still_s > WINDOW_S / 2

    def _add(self, event: events.StepsDone) -> None:
        node = self._node
        before = self._done
        # `tokens` counts only a chat's answers. Their share varies so much that the sum over 50
        # chats is still 6 % off, so the count at the data's mean share is preferred.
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


class SpeedBounds:
    """Bounds the speeds that members announce, so that a false one cannot decide the time left.

    A bound follows from the member's tokens in the first fragment's last merges, timed by this
    node's own clock. To raise its bound, a member must therefore really advance the run. Gossip has
    no merge records, and so no bounds: there, a member's count of its tokens is as much a claim as
    its speed.
    """

    def __init__(self, node: CoreState) -> None:
        self._node = node
        self._merges: deque[tuple[Record, float]] = deque(maxlen=MERGES_TIMED)
        """The last merges, each with the seconds since its parent."""
        self._digest: str | None = None
        self._reached_at = node.now

    def update(self) -> None:
        """Notes a new head. Call it after each event."""
        node = self._node
        chain = node.registers[0].chain
        if chain is None or chain.digest == self._digest:
            return
        if chain.head and chain.head.parent == self._digest and node.now > self._reached_at:
            self._merges.append((chain.head, node.now - self._reached_at))
        self._digest = chain.digest
        self._reached_at = node.now

    def apply(self, claims: Mapping[PeerId, Speed]) -> list[Speed]:
        """Returns the speeds to believe. These are the claims, until enough merges are timed.

        Anybody may be as fast as the fastest member in those merges, because a newcomer is in none.
        A bounded speed is not rough, or else a member could withhold the time left for ever.
        """
        merged = {peer: self._merged_speed(peer) for peer in claims}
        fastest = max(merged.values(), default=0.0)
        if len(self._merges) < MERGES_TIMED or not fastest:
            return list(claims.values())
        return [
            Speed(min(claim.tokens_per_s, max(fastest, HEADROOM * merged[peer])), is_rough=False)
            for peer, claim in claims.items()
        ]

    def _merged_speed(self, peer: PeerId) -> float:
        """Returns the peer's tokens per second in the merges that have any, or 0."""
        speeds = (record.counted_tokens_of(peer) / seconds for record, seconds in self._merges)
        return median_high([speed for speed in speeds if speed] or [0.0])


def measure_learning_speed(node: CoreState, event: events.StepsDone) -> None:
    """Measures how fast an RL learner trains on its shares, so that the next ones can follow that.

    The speed is in tokens of the episodes that had a gradient, by the time that those steps took.
    The run's usual speed would not do: it includes the wait for rollouts, and groups with equal
    rewards, which take no time.
    """
    if not (node.config.rolls_out and event.processed_tokens and event.step_s):
        return
    learner = node.learner
    if not learning_speed(node):
        learner.token_s.value = None
    learner.token_s.add(event.steps * event.step_s / event.processed_tokens)
    learner.token_s_version = node.registers[0].version


def learning_speed(node: CoreState) -> float:
    """Returns an RL learner's tokens per second, or 0 if that is unknown."""
    token_s = node.learner.token_s.value
    if not token_s or node.registers[0].version > node.learner.token_s_version + VERSIONS_VALID:
        return 0.0
    return 1 / token_s


def is_behind(node: CoreState) -> bool:
    """Returns whether an RL learner is still in a step that it began on an earlier version."""
    register = node.registers[0]
    is_older = register.installed is not None and register.installed < register.version
    return node.config.rolls_out and is_older and node.now > register.handed_at + BEHIND_S
