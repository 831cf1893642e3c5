"""Accumulates the rollout worker's events for the status and for pacing."""

from collections import Counter, deque
from dataclasses import dataclass, field

from p2pdiloco.pacing.completions import CompletionLog
from p2pdiloco_daemon.status import view
from p2pdiloco_daemon.system.processes.diagnostics import Death
from p2pdiloco_daemon.training.rl.worker.messages import (
    EngineLoad,
    Finished,
    Installed,
    Progressed,
    Ready,
    RequestRefused,
    TurnPlayed,
)
from p2pdiloco_daemon.training.rl.worker.worker import Asked, Died, RolloutEvent

RATE_OVER_S = 10.0
"""The window over which the token rate is averaged."""
INSTALLS_KEPT = 4
"""The most installs of weights that are remembered until pacing reads them."""
TOKEN_BYTES = 4


@dataclass
class RolloutReport(view.Rollouts):
    """The rollout worker's status, updated by its events."""

    completions: CompletionLog = field(default_factory=CompletionLog)
    installs: deque[tuple[float, float]] = field(
        default_factory=lambda: deque(maxlen=INSTALLS_KEPT)
    )
    """The start and end of each install of new weights, until pacing has read them."""
    death: Death | None = None
    """Why the worker died, until a new one serves."""
    _totals: Counter[str] = field(default_factory=Counter)
    _before_restart: Counter[str] = field(default_factory=Counter)
    """The totals when the worker last died; its own counts start from zero again."""
    _samples: deque[tuple[float, int]] = field(default_factory=deque)
    """The time and the total tokens of each recent load report."""

    def take(self, event: RolloutEvent, now: float) -> None:
        match event:
            case Ready():
                self.state = view.RolloutState.WAITING
            case Installed():
                self.state = view.RolloutState.SERVING
                self.death = None
                self.policy_version = event.version
                self.installs.append((now - event.seconds, now))
            case Asked():
                self.completions.asked(event.id, now)
            case Progressed():
                self.completions.progressed(event.id, len(event.tokens) // TOKEN_BYTES, now)
            case Finished():
                self.completions.finished(event.id, event.prompt_tokens, now)
                self.served += 1
            case TurnPlayed():
                self.served += 1
            case RequestRefused():
                self.refused += 1
            case EngineLoad():
                self._take_load(event, now)
            case Died():
                self.state = view.RolloutState.RESTARTING
                self.last_error = event.reason
                self.death = event.death or Death(event.reason)
                self.restarts += 1
                self.policy_version = None
                self.running = 0
                self.waiting = 0
                self._before_restart = self._totals
            case _:
                pass

    def status(self, now: float) -> view.Rollouts:
        self._forget(now)
        recent = self.tokens - (self._samples[0][1] if self._samples else 0)
        return view.snapshot(view.Rollouts, self, tokens_per_s=recent / RATE_OVER_S)

    def _take_load(self, load: EngineLoad, now: float) -> None:
        self.running = load.running
        self.waiting = load.waiting
        counts = Counter(tokens=load.tokens, drafted=load.drafted, accepted=load.held)
        self._totals = self._before_restart + counts
        self.tokens = self._totals["tokens"]
        drafted = self._totals["drafted"]
        self.draft_acceptance = self._totals["accepted"] / drafted if drafted else None
        self._samples.append((now, self.tokens))
        self._forget(now)

    def _forget(self, now: float) -> None:
        while len(self._samples) > 1 and self._samples[1][0] <= now - RATE_OVER_S:
            self._samples.popleft()
