"""Stores the times of a run's parts as the check has measured them.

The owner's node plans its deadline and its evaluations by them.
"""

from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.planning.duration import Work
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.storage.files import read_json, write_json

_FILE = "genesis/work-forecast.json"


class WorkForecast(BaseModel, frozen=True):
    """The run on this machine alone, and in the expected group."""

    alone: Work
    together: Work

    @classmethod
    def of_loading(cls, load_s: float) -> WorkForecast:
        """Returns the forecast for a run whose steps cannot be timed beforehand, as in RL."""
        work = Work(
            elapsed_s=0.0, load_s=load_s, warm_up_s=0.0, steps_s=0.0, period_s=0.0, merge_s=0.0
        )
        return cls(alone=work, together=work)


def keep_work_forecast(directory: Path, forecast: WorkForecast) -> None:
    write_json(directory / _FILE, forecast)


def read_work_forecast(directory: Path) -> WorkForecast:
    """Returns the stored forecast, or one without any steps if there is none.

    There is none if this machine could not hold the model.
    """
    return read_json(directory / _FILE, WorkForecast) or WorkForecast.of_loading(0.0)


def read_evaluated_work(directory: Path, spec: RunSpec) -> Work | None:
    """Returns the work of the group that starts the run, or None if no evaluation is forecast."""
    forecast = read_work_forecast(directory)
    work = forecast.together if spec.sync.wait_for > 1 else forecast.alone
    return work if work.standard_sample_s else None
