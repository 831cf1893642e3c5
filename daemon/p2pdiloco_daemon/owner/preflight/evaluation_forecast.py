"""Stores what the test step predicts about the duration of the run and of an evaluation.

The bootstrap peer reads this forecast, so that it can warn before the run starts.
"""

from pathlib import Path

from pydantic import BaseModel

from p2pdiloco.planning.evaluation import FORWARD_SHARE, UNKNOWN_SIZE, HeldOutSize
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.storage.files import read_json, write_json

_FILE = "genesis/evaluation-forecast.json"


class EvaluationForecast(BaseModel, frozen=True):
    """The predicted durations of the run and of one evaluation."""

    run_s: float
    """The duration of the run, if the members that it waits for are as fast as this machine."""
    full_sample_s: float
    """The time that this machine takes to evaluate the model on the standard sample."""
    held_out: HeldOutSize = UNKNOWN_SIZE


def keep_forecast(
    spec: RunSpec,
    directory: Path,
    token_s: float,
    sample_tokens: int,
    held_out: HeldOutSize = UNKNOWN_SIZE,
) -> None:
    """Writes the forecast for a run with an end. `token_s` is the training time per token."""
    assert spec.end_tokens
    forecast = EvaluationForecast(
        run_s=spec.end_tokens * token_s / max(1, spec.sync.wait_for),
        full_sample_s=FORWARD_SHARE * sample_tokens * token_s,
        held_out=held_out,
    )
    write_json(directory / _FILE, forecast)


def read_forecast(directory: Path) -> EvaluationForecast | None:
    """Returns the stored forecast, or None if it is damaged or missing.

    It is missing if the run has no end or took no test step.
    """
    return read_json(directory / _FILE, EvaluationForecast)
