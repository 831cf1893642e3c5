"""Decides whether a node runs or pauses, why, and until when."""

from dataclasses import dataclass, field, replace
from datetime import date, datetime, time, tzinfo
from typing import Literal

from p2pdiloco.errors import UserError
from p2pdiloco.limits.amounts import Usage, bytes_text, period_around, used_bytes
from p2pdiloco.limits.settings import Limits
from p2pdiloco.limits.times import instant_text

Cause = Literal["asked", "memory", "traffic", "hours", "battery"]
"""The causes of a pause, in order of precedence."""

UNPLUGGED_S = 5.0
"""The machine counts as on battery once it has been unplugged for this long."""
PLUGGED_S = 30.0
"""The machine counts as plugged in only after this long, as starting costs more than stopping."""
NEED_STEP_BYTES = 100_000_000
"""The memory that a run needs is shown rounded up to a multiple of this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PauseState:
    """The user's manual pause and overrides of the limits, which last until undone or expired."""

    is_paused: bool = False
    paused_until: float | None = None
    early_for: float | None = None
    """If the user has resumed the node outside its hours, the instant at which those next start.
    The node may run until then."""
    ignores_battery: bool = False
    """Whether the node may run on battery, until the machine is next plugged in."""
    needed_bytes: int = 0
    """The memory that the node found it needs, when its limit was too low."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """The facts on which a pause depends, besides the user's settings."""

    now: float
    """The time in seconds since 1970."""
    zone: tzinfo | None = None
    """The time zone; None is the machine's own."""
    is_on_battery: bool = False
    usage: Usage = field(default_factory=dict)

    @property
    def today(self) -> date:
        return datetime.fromtimestamp(self.now, self.zone).date()

    def words(self, instant: float) -> str:
        """Formats an instant for the user, such as "07:00 tomorrow"."""
        return instant_text(instant, self.now, self.zone)


@dataclass(frozen=True, slots=True)
class Pause:
    """Why a node is paused, with a sentence that tells the user."""

    cause: Cause
    until: float | None
    """When this cause ends, if that is known. Another cause may apply then."""
    sentence: str


@dataclass(frozen=True, slots=True)
class Power:
    """The power source, debounced: short changes, as from a loose plug, do not count."""

    is_on_battery: bool
    differs_since: float | None = None

    def after(self, is_on_battery: bool, now: float) -> Power:
        """Returns the state after a new reading of the power source. `now` is monotonic."""
        since = now if self.differs_since is None else self.differs_since
        has_lasted = now - since >= (UNPLUGGED_S if is_on_battery else PLUGGED_S)
        if is_on_battery == self.is_on_battery or has_lasted:
            return Power(is_on_battery)
        return Power(self.is_on_battery, since)


def decide(limits: Limits, state: PauseState, situation: Situation) -> Pause | None:
    """Returns the pause that applies now, or None if the node may run."""
    return (
        _manual_pause(limits, state, situation)
        or _memory_pause(limits, state)
        or traffic_pause(limits, situation)
        or _hours_pause(limits, state, situation)
        or _battery_pause(limits, state, situation)
    )


def paused(state: PauseState, until: float | None) -> PauseState:
    """Returns the state after the command `pause`, which also drops the overrides of `resume`."""
    return PauseState(is_paused=True, paused_until=until, needed_bytes=state.needed_bytes)


def resumed(limits: Limits, state: PauseState, situation: Situation) -> PauseState:
    """Returns the state after the command `resume`, which ends the pause that is being shown.

    Raises UserError if the traffic limit is used up, because more traffic may cost money.
    """
    match decide(limits, state, situation):
        case Pause(cause="asked"):
            return replace(state, is_paused=False, paused_until=None)
        case Pause(cause="memory"):
            return replace(state, needed_bytes=0)
        case Pause(cause="hours", until=start):
            return replace(state, early_for=start)
        case Pause(cause="battery"):
            return replace(state, ignores_battery=True)
        case Pause(cause="traffic"):
            raise UserError(
                f"the traffic limit of {limits.traffic} is used up; raise or lift it to resume"
            )
    return state


def lapsed(state: PauseState, situation: Situation) -> PauseState:
    """Returns the state without the pause and the overrides that have expired.

    If they were kept, setting the clock back would revive them.
    """
    if state.paused_until is not None and situation.now >= state.paused_until:
        state = replace(state, is_paused=False, paused_until=None)
    if state.early_for is not None and situation.now >= state.early_for:
        state = replace(state, early_for=None)
    return replace(state, ignores_battery=state.ignores_battery and situation.is_on_battery)


def _manual_pause(limits: Limits, state: PauseState, situation: Situation) -> Pause | None:
    until = state.paused_until
    if not state.is_paused or (until is not None and situation.now >= until):
        return None
    if until is None:
        return Pause("asked", None, "Paused until you resume.")
    next_pause = decide(limits, state, replace(situation, now=until, is_on_battery=False))
    more = f", and then by its limit on {next_pause.cause}" if next_pause else ""
    return Pause("asked", until, f"Paused until {situation.words(until)}{more}.")


def _memory_pause(limits: Limits, state: PauseState) -> Pause | None:
    if limits.memory_bytes is None or state.needed_bytes <= limits.memory_bytes:
        return None
    num_steps = -(-state.needed_bytes // NEED_STEP_BYTES)  # This rounds up.
    needed = bytes_text(num_steps * NEED_STEP_BYTES)
    return Pause(
        "memory",
        None,
        f"Paused: this run needs about {needed} of memory, and the limit is "
        f"{bytes_text(limits.memory_bytes)}. Raise the limit to resume.",
    )


def traffic_pause(limits: Limits, situation: Situation) -> Pause | None:
    """Returns the pause for a used-up traffic limit, the only one that stops a bootstrap peer."""
    allowed = limits.traffic
    today = situation.today
    if allowed is None or used_bytes(situation.usage, today, allowed.period) < allowed.num_bytes:
        return None
    _, next_first = period_around(today, allowed.period)
    until = datetime.combine(next_first, time(), situation.zone).timestamp()
    why = f"the traffic limit of {allowed} is used up"
    return Pause("traffic", until, f"Paused until {situation.words(until)}: {why}.")


def _hours_pause(limits: Limits, state: PauseState, situation: Situation) -> Pause | None:
    hours = limits.hours
    if hours is None or hours.include(situation.now, situation.zone):
        return None
    start = hours.next_start(situation.now, situation.zone)
    if start == state.early_for:
        return None
    why = f"this node runs only during {hours}"
    return Pause("hours", start, f"Paused until {situation.words(start)}: {why}.")


def _battery_pause(limits: Limits, state: PauseState, situation: Situation) -> Pause | None:
    if limits.runs_on_battery or state.ignores_battery or not situation.is_on_battery:
        return None
    return Pause("battery", None, "Paused until this machine is plugged in.")
