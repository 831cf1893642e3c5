"""Draws the races: held-out loss against the clock, in colours for light and dark pages."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.harness.plot_style import INK, STYLE
from p2pdiloco_daemon.status.view import JsonObject

MODELS = {"1m": "1 M parameters", "10m": "10 M parameters"}
ARMS = {
    "p2pdiloco": "p2pdiloco",
    "hivemind": "DiLoCo on hivemind",
    "hivemind-our-inner": "hivemind, our inner settings",
    "alone": "one machine alone",
}

_LINES: dict[str, dict[str, Any]] = {
    "p2pdiloco": {"color": "#2f81f7", "linewidth": 2.6, "zorder": 3},
    "hivemind": {"color": "#db6d28", "marker": "o"},
    "hivemind-our-inner": {"color": "#db6d28", "marker": "o", "fillstyle": "none", "ls": ":"},
    "alone": {"color": INK, "linestyle": "--"},
}
_LOSS_MAX = 3.4
"""Just above the loss of guessing by byte frequencies."""


def arms_of(results: Mapping[str, JsonObject], cell: str) -> dict[str, JsonObject]:
    """The measured arms of one race."""
    return {arm: results[name] for arm in ARMS if (name := f"race_{cell}_{arm}") in results}


def draw(results: Mapping[str, JsonObject], path: Path) -> None:
    """Draws a panel for each race that was measured."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    races = {title: arms for cell, title in MODELS.items() if (arms := arms_of(results, cell))}
    if not races:
        return
    with rc_context(STYLE):
        figure = Figure(figsize=(9.6, 3.9), layout="constrained")
        panels = figure.subplots(1, len(races), squeeze=False)[0]
        for panel, (title, arms) in zip(panels, races.items(), strict=True):
            _draw_race(panel, title, arms)
        panels[0].set_ylabel("held-out loss, nats per byte")
        lines = {line.get_label(): line for panel in panels for line in panel.lines}
        figure.legend(handles=lines.values(), loc="outside lower center", ncols=4, frameon=False)
        figure.savefig(path, transparent=True, metadata={"Date": None})


def _draw_race(panel: Any, title: str, arms: Mapping[str, JsonObject]) -> None:
    for arm, result in arms.items():
        panel.plot(*zip(*result["curve"], strict=True), label=ARMS[arm], **_LINES[arm])
    lowest = min(loss for result in arms.values() for _, loss in result["curve"])
    panel.set(xlabel="seconds", xlim=(0, None), ylim=(lowest - 0.1, max(_LOSS_MAX, lowest + 0.5)))
    panel.set_title(f"{title}, 4 machines, 5 Mbit/s uplinks", fontsize=11)
    panel.grid(alpha=0.2)
