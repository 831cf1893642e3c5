"""Draws worth against the number of machines, in colours for light and dark pages."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.harness.plot_style import INK, STYLE

Points = Mapping[int, float]
"""Machines -> worth."""

_MARKS: dict[str, dict[str, Any]] = {
    "p2pdiloco": {"color": "#2f81f7", "linewidth": 2.6, "marker": "o"},
    "torchft": {"color": "#db6d28", "marker": "s", "linestyle": "none"},
    "hivemind": {"color": "#8250df", "marker": "^", "linestyle": "none"},
}


def draw(systems: Mapping[str, Points], title: str, path: Path) -> None:
    """`systems` are named as in `_MARKS`."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    most = max(max(points, default=1) for points in systems.values())
    ticks = [2**i for i in range(most.bit_length())]
    with rc_context(STYLE):
        figure = Figure(figsize=(7.2, 3.9), layout="constrained")
        panel = figure.subplots()
        panel.plot(ticks, ticks, "--", color=INK, label="data parallel, free network")
        for name, points in systems.items():
            if points:
                panel.plot(*zip(*sorted(points.items()), strict=True), label=name, **_MARKS[name])
        panel.loglog(base=2)
        panel.set(xlabel="machines", ylabel="worth, in machines")
        panel.set_xticks(ticks, map(str, ticks))
        panel.set_yticks(ticks, map(str, ticks))
        panel.set_title(title, fontsize=11)
        panel.grid(alpha=0.2)
        panel.legend(frameon=False)
        figure.savefig(path, transparent=True, metadata={"Date": None})
