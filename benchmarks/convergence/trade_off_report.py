"""The tables and the plot of `benchmarks.convergence.trade_off`, from what it has stored."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

from benchmarks.convergence.worth_cells import TUNING_SEED
from benchmarks.harness.plot_style import STYLE
from benchmarks.harness.reporting import read_json, table

if TYPE_CHECKING:
    from matplotlib.axes import Axes

DILOCO = "DiLoCo"
DILOCO_ALL = "DiLoCo-all"

type Runs = Mapping[str, Mapping[str, Any]]
"""The figures of one arm's runs, by seed."""

_COLUMNS = (
    "arm",
    "seeds",
    "rounds",
    "utilization",
    "disagreement",
    "loss",
    "above DiLoCo, by seed",
)
_PANELS = {
    "utilization": "Utilization",
    "disagreement": "Distance between members",
    "loss": "Held-out loss at equal time",
}
_COLOURS = ("#2f81f7", "#db6d28")


def name_of(arm: str, failing_percent: int) -> str:
    """Returns the name under which the runs of an arm are stored."""
    return f"{arm}, {failing_percent}% failing"


def write_report(output: Path, arms: Sequence[str], failing_percent: Sequence[int]) -> None:
    stored = read_json(output)
    output.with_suffix(".md").write_text(report(stored, arms, failing_percent) + "\n")
    _draw(stored, arms, failing_percent, output.with_suffix(".svg"))


def report(stored: Mapping[str, Runs], arms: Sequence[str], failing_percent: Sequence[int]) -> str:
    parts = [
        "# Waiting for Mix2, against DiLoCo",
        "Made by `python -m benchmarks.convergence.trade_off`, whose docstring has the method.",
        "Times and links are simulated. A percentage is `factored` with that `mix2_wait_share`.",
    ]
    for percent in failing_percent:
        columns = (*_COLUMNS, "above its loss without failures, by seed") if percent else _COLUMNS
        rows = [_row(stored, arm, percent)[: len(columns)] for arm in arms]
        parts.append(f"## With {percent} % of the payloads lost")
        parts.append(table(columns, rows))
    reported = {name_of(arm, percent) for arm in arms for percent in failing_percent}
    tuned = {name: runs[str(TUNING_SEED)] for name, runs in stored.items() if name not in reported}
    rows = [
        [name, f"{run['utilization']:.0%}", f"{run['loss']:.3f}"] for name, run in tuned.items()
    ]
    parts.append(f"## The tuning of DiLoCo on seed {TUNING_SEED}")
    parts.append(table(("settings", "utilization", "loss"), rows) if rows else "It has not begun.")
    return "\n\n".join(parts)


def _row(stored: Mapping[str, Runs], arm: str, percent: int) -> list[str]:
    runs = stored.get(name_of(arm, percent))
    if not runs:
        return [arm, "not measured", *6 * [""]]
    return [
        arm,
        ", ".join(sorted(runs)),
        f"{_mean(runs, 'rounds'):.0f}",
        f"{_mean(runs, 'utilization'):.1%}",
        f"{_mean(runs, 'disagreement'):.2f}",
        f"{_mean(runs, 'loss'):.3f}",
        _excess(runs, stored.get(name_of(DILOCO, percent), {})),
        _excess(runs, stored.get(name_of(arm, 0), {})),
    ]


def _mean(runs: Runs, figure: str) -> float:
    return fmean(run[figure] for run in runs.values())


def _excess(runs: Runs, others: Runs) -> str:
    """Lists by how much the loss is above that of the others, for the seeds that both have."""
    seeds = sorted(runs.keys() & others.keys())
    return ", ".join(f"{runs[seed]['loss'] - others[seed]['loss']:+.3f}" for seed in seeds)


def _draw(
    stored: Mapping[str, Runs], arms: Sequence[str], failing_percent: Sequence[int], path: Path
) -> None:
    """Draws one panel for each figure, with the arms side by side."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D
    from matplotlib.ticker import PercentFormatter

    colours = dict(zip(failing_percent, _COLOURS, strict=True))
    with rc_context(STYLE):
        figure = Figure(figsize=(10.5, 3.9), layout="constrained")
        panels = figure.subplots(1, len(_PANELS))
        for panel, (key, title) in zip(panels, _PANELS.items(), strict=True):
            for percent, colour in colours.items():
                runs = {arm: stored.get(name_of(arm, percent), {}) for arm in arms}
                _draw_arms(panel, runs, key, colour)
            panel.set_title(title, size=11)
            panel.set_xticks(range(len(arms)), [arm.replace("-", "\n") for arm in arms], size=9)
            panel.set_xlabel("share of waiting in factored", loc="left")
            panel.grid(alpha=0.2)
        panels[0].yaxis.set_major_formatter(PercentFormatter(1, decimals=0))
        legend = [
            Line2D([], [], marker="o", color=colour, label=f"{percent} % of the payloads lost")
            for percent, colour in colours.items()
        ]
        figure.legend(handles=legend, loc="outside upper center", ncols=len(legend), frameon=False)
        figure.savefig(path, transparent=True, metadata={"Date": None})


def _draw_arms(panel: Axes, runs_by_arm: Mapping[str, Runs], key: str, colour: str) -> None:
    """Draws each arm's mean, with a bar from its lowest seed to its highest. A line joins the
    shares of `factored`."""
    factored: dict[int, float] = {}
    for place, (arm, runs) in enumerate(runs_by_arm.items()):
        if not runs:
            continue
        values = [run[key] for run in runs.values()]
        panel.vlines(place, min(values), max(values), color=colour)
        is_diloco = arm in (DILOCO, DILOCO_ALL)
        panel.plot(place, fmean(values), "s" if is_diloco else "o", color=colour, markersize=5)
        if not is_diloco:
            factored[place] = fmean(values)
    panel.plot(list(factored), list(factored.values()), color=colour)
