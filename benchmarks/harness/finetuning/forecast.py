"""Reads the forecast of a run's duration from the output of `train`."""

import re

PHASES = {
    "before_s": "until the first step",
    "training_s": "training",
    "after_s": "after the last step",
}


_UNITS_S = {"s": 1, "min": 60, "h": 3600, "d": 86400}


def printed_forecast(output: str, num_members: int) -> dict[str, int]:
    """Returns the seconds that `train --verbose` has forecast, rounded as its user reads them."""
    group = "alone" if num_members == 1 else f"with {num_members} such members"
    found = re.search(rf"about (.+) {group}: (.+) to start, (.+) to train, (.+) to finish", output)
    assert found, f"there is no forecast in:\n{output}"
    return dict(zip(("total_s", *PHASES), map(_seconds, found.groups()), strict=True))


def _seconds(text: str) -> int:
    return sum(int(count) * _UNITS_S[unit] for count, unit in re.findall(r"(\d+) (\w+)", text))
