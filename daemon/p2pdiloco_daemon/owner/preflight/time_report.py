"""The part of the check's report that says how long `train` takes, as JSON and as text."""

from pydantic import BaseModel

from p2pdiloco.display import estimated_duration
from p2pdiloco.planning.duration import Duration
from p2pdiloco.planning.gain import WARNED_RUN_MIN_S
from p2pdiloco_daemon.owner.preflight.forecast import UPLINKS_MBIT
from p2pdiloco_daemon.status.figures import plural

_UNTIL = "until the model is saved and evaluated"
_LEFT_OUT = "plus any wait for friends or slow links"


class TimeForecast(BaseModel):
    """The time from the command until the final result, alone and in the expected group."""

    alone: Duration
    together: Duration
    num_threads: int | None
    """The CPU threads with which each member trains, or None on a GPU."""
    uplink_mbit_min: int | None
    """The uplink from which that group is likely to beat one member, if there is one."""

    def lines(self) -> list[str]:
        """Renders each forecast with its phases."""
        head = f"{_UNTIL}, on {self._device}, {_LEFT_OUT}:"
        return [head, *map(_phases, self._durations)]

    def verdict(self) -> str:
        """Says on which uplinks the group is likely to beat one of its members."""
        kind = "machines" if self.num_threads else "GPUs"
        group = f"{self.together.num_members} {kind} like this one"
        if self.uplink_mbit_min is None:
            return f"{group} are unlikely to beat one alone, because the run is too short"
        return f"{group} need uplinks of roughly {self.uplink_mbit_min} Mbit/s to beat one alone"

    def summary(self) -> str:
        """Renders the totals, and how far they exceed the time left that the progress bar shows."""
        together = self.together
        totals = f"about {estimated_duration(self.alone.total_s)} on {self._device}"
        if together.num_members > 1:
            totals += f", or {estimated_duration(together.total_s)} {_group(together)}"
        ends = estimated_duration(together.before_s + together.after_s)
        return (
            f"{totals}, {_UNTIL} ({ends} of it to start and finish), "
            f"{_LEFT_OUT}{self._needed_links()}"
        )

    def _needed_links(self) -> str:
        """Names the uplinks that the group needs, unless any home has them or the run is brief."""
        mbit = self.uplink_mbit_min
        if not mbit or mbit <= min(UPLINKS_MBIT) or self.together.training_s < WARNED_RUN_MIN_S:
            return ""
        return f"; uplinks should have {mbit} Mbit/s"

    @property
    def _durations(self) -> list[Duration]:
        return [self.alone, self.together] if self.together.num_members > 1 else [self.alone]

    @property
    def _device(self) -> str:
        return plural(self.num_threads, "thread") if self.num_threads else "this GPU"


def _phases(duration: Duration) -> str:
    return (
        f"about {estimated_duration(duration.total_s)} {_group(duration)}: "
        f"{estimated_duration(duration.before_s)} to start, "
        f"{estimated_duration(duration.training_s)} to train, "
        f"{estimated_duration(duration.after_s)} to finish"
    )


def _group(duration: Duration) -> str:
    return f"with {duration.num_members} such members" if duration.num_members > 1 else "alone"
