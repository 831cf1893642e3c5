"""Plots goodput against the number of chips for `p2pdiloco simulate`, beside published values.

matplotlib comes with the `benchmarks` extra, and is imported only when a plot is asked for.
"""

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.simulation.goodput import Cell

if TYPE_CHECKING:
    from matplotlib.axes import Axes

FORMATS = (".png", ".svg")
COLOURS = ("#8c8c8c", "#444444", "#9ecae1", "#4a98c9", "#1f6cb0", "#08306b")
"""The colours of the rows: data parallel in grey, decoupled learners from light to dark blue."""
MORE_COLOURS = ("#b2182b", "#762a83", "#1b7837", "#e08214")
"""The colours that any further rows cycle through."""


def require_plot(path: Path) -> None:
    """Fails before the simulation, which takes minutes, if the plot cannot be drawn."""
    if path.suffix not in FORMATS:
        raise UserError(f"--plot: expected a file that ends in .png or .svg, got {path}")
    if find_spec("matplotlib") is None:
        raise UserError(
            "--plot needs matplotlib, which is not installed: "
            + install_command("matplotlib>=3.11.2")
        )


def draw_goodput(cells: Sequence[Cell], path: Path) -> None:
    """Plots a line for each row of the table. Raises OSError if `path` cannot be written."""
    import matplotlib

    matplotlib.use("agg")
    from matplotlib import pyplot

    matplotlib.rcParams["svg.hashsalt"] = "goodput"
    figure, axes = pyplot.subplots(figsize=(8, 5), facecolor="white")
    rows = list(dict.fromkeys(cell.row for cell in cells))
    colours = dict(zip(rows, (*COLOURS, *MORE_COLOURS * len(rows)), strict=False))
    ends = []
    for row in rows:
        line = sorted((cell for cell in cells if cell.row == row), key=lambda cell: cell.chips)
        _draw_line(axes, line, colours[row])
        ends.append((100 * line[-1].goodput, row))
    right = max(cell.chips for cell in cells)
    ends.sort()
    label_heights = _apart([end for end, _ in ends])
    for height, (_, row) in zip(label_heights, ends, strict=True):
        axes.annotate(
            _label(row),
            (right, height),
            xytext=(10, 0),
            textcoords="offset points",
            va="center",
            color=colours[row],
            fontweight="bold",
            annotation_clip=False,
        )
    _style_axes(axes, sorted({cell.chips for cell in cells}))
    figure.tight_layout()
    figure.savefig(path, dpi=150, metadata={"Date": None} if path.suffix == ".svg" else None)
    pyplot.close(figure)


def _draw_line(axes: Axes, line: Sequence[Cell], colour: str) -> None:
    """Draws one row's goodput, with its confidence band and a circle for each published value."""
    chips = [cell.chips for cell in line]
    percents = [100 * cell.goodput for cell in line]
    axes.plot(chips, percents, color=colour, lw=2)
    intervals = [(c.chips, 100 * c.low, 100 * c.high) for c in line if c.low and c.high]
    if intervals:
        band_chips, lows, highs = zip(*intervals, strict=True)
        axes.fill_between(band_chips, lows, highs, color=colour, alpha=0.2, lw=0)
    points = [(cell.chips, 100 * cell.published) for cell in line if cell.published]
    if points:
        paper_chips, paper_percents = zip(*points, strict=True)
        axes.scatter(paper_chips, paper_percents, s=34, zorder=3, lw=1.4, fc="white", ec=colour)


def _style_axes(axes: Axes, chips: Sequence[int]) -> None:
    axes.set_xscale("log")
    axes.set_xticks(chips, [short(count) for count in chips])
    axes.minorticks_off()
    axes.set_ylim(0, 100)
    axes.set_yticks(range(0, 101, 20), [f"{share} %" for share in range(0, 101, 20)])
    axes.set_xlabel("chips")
    axes.set_title(
        "Goodput under failures: lines simulated, circles as published", loc="left", fontsize=11
    )
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)


def _apart(heights: Sequence[float], least: float = 4.5) -> list[float]:
    """Returns the ascending heights of labels, moved up where they would overlap."""
    moved: list[float] = []
    for height in heights:
        moved.append(max(height, moved[-1] + least) if moved else height)
    return moved


def _label(row: str) -> str:
    names = {"rigid": "data parallel, rigid", "elastic": "data parallel, elastic"}
    return names.get(row, f"{row} learners".replace("M=", ""))


def short(count: int) -> str:
    """Formats 1500000 as 1.5M."""
    for size, letter in ((1_000_000, "M"), (1_000, "k")):
        if count >= size:
            return f"{count / size:g}{letter}"
    return str(count)
