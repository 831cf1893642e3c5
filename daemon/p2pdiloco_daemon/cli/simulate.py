"""`p2pdiloco simulate`: reports the goodput and uptime of simulated runs under failures.

Goodput is the share of chip time that goes into finished steps. This module parses the options and
prints the tables. `p2pdiloco.simulation` does the simulating.

By default it simulates a cluster whose chips fail a slice at a time, and compares three methods. A
rigid data-parallel job stops until a failed slice is replaced, and an elastic one continues on the
remaining slices. Decoupled training divides the chips among M learners, which run this project's
protocol. With `--volunteers`, it simulates home machines that come and go.
"""

import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Any

from rich.console import Console
from rich.table import Table

from p2pdiloco.errors import UserError
from p2pdiloco.simulation.goodput import CHIPS, LEARNERS, RIGID, Cell, Question, run_table, to_json
from p2pdiloco.simulation.goodput_decoupled import Mixed, run_mixed
from p2pdiloco.simulation.goodput_failures import RESOLUTION_S, YEAR_S, Cluster
from p2pdiloco.simulation.goodput_volunteers import Volunteers, run_volunteers
from p2pdiloco_daemon.cli.goodput_plot import draw_goodput, require_plot, short
from p2pdiloco_daemon.options.flags import Flag, Options, flag_of
from p2pdiloco_daemon.options.numbers import positive_number_of

VOLUNTEERS_MIN = 2
VOLUNTEERS_MAX = 4000
HOURS_MAX = 1000.0

_CLUSTER = "a cluster"
_HOMES = "people at home"


def _cluster_flag(name: str, text: str) -> Flag:
    """Returns the flag that sets the field of `Cluster` with this name."""
    default = getattr(Cluster(), name)
    return Flag(
        text,
        names=flag_of(name),
        parse=type(default),
        metavar="S" if name.endswith("_s") else "X",
        key=name,
        default_help=str(default),
        section=_CLUSTER,
    )


_CLUSTER_FLAGS = (
    _cluster_flag("slice_chips", "chips that are out of use together when one fails"),
    _cluster_flag("return_s", "mean time until a failed slice works again"),
    _cluster_flag("standby_s", "how long a returned slice waits for a stop that takes it in"),
    _cluster_flag("scale_down_s", "mean stop of an elastic job, or of a learner, after a failure"),
    _cluster_flag("scale_up_s", "mean stop that takes returned slices in"),
    _cluster_flag("restart_s", "mean stop of a rigid job after a failure"),
    _cluster_flag("replace_s", "mean time on top to obtain another slice where none stands by"),
    _cluster_flag("step_s", "time of an inner step"),
    _cluster_flag("step_spread", "relative spread of step times between learners"),
)


@dataclass(frozen=True, kw_only=True)
class SimulateOptions(Options):
    USUAL = "--chips --learners --volunteers --hours --json --plot"

    chips: Annotated[
        tuple[int, ...],
        Flag("how many chips the whole run has", metavar="N", nargs="+", section=_CLUSTER),
    ] = CHIPS
    learners: Annotated[
        tuple[int, ...],
        Flag("into how many learners they are divided", metavar="M", nargs="+", section=_CLUSTER),
    ] = LEARNERS
    interruption_years: Annotated[
        float,
        Flag(
            "mean time between interruptions of one chip",
            parse=positive_number_of("years"),
            metavar="YEARS",
            section=_CLUSTER,
        ),
    ] = 1.0
    cluster: Annotated[Mapping[str, Any], _CLUSTER_FLAGS] = field(default_factory=dict)
    seeds: Annotated[
        int,
        Flag("repetitions; more make the 95 % intervals narrower", metavar="N", section=_CLUSTER),
    ] = 3

    volunteers: Annotated[
        int | None, Flag("simulate N people at home instead", metavar="N", section=_HOMES)
    ] = None
    hours: Annotated[float, Flag("for how long the volunteers train", section=_HOMES)] = 1.0
    fixed_rounds: Annotated[
        bool,
        Flag("give them the paper's dense, fixed rounds, not a new run's settings", section=_HOMES),
    ] = False

    json: Annotated[Path | None, Flag("write all figures to FILE", metavar="FILE")] = None
    plot: Annotated[Path | None, Flag("draw the table: .png or .svg", metavar="FILE")] = None


def run(options: SimulateOptions) -> int:
    """Lets chips fail and return, and tells which share of their time is spent on useful training.

    It compares rigid and elastic data parallel with decoupled learners, which run the production
    protocol in virtual time. Without options it reproduces the table of the Decoupled DiLoCo paper,
    cell by cell.

    Example: p2pdiloco simulate --volunteers 20
    """
    for option, path in (("--json", options.json), ("--plot", options.plot)):
        if path:
            _require_writable(option, path)
    if options.volunteers is not None:
        return _run_volunteers(options.volunteers, options)
    if options.plot:
        require_plot(options.plot)
    question = Question(
        cluster=Cluster(interruption_s=options.interruption_years * YEAR_S, **options.cluster),
        chips=tuple(sorted(set(options.chips))),
        learners=tuple(sorted(set(options.learners))),
        seeds=options.seeds,
    )
    with Console(stderr=True).status("") as status:

        def tell(row: str, chips: int) -> None:
            status.update(f"{_title(row)}, {short(chips)} chips")

        cells = list(run_table(question, tell))
        status.update("two kinds of accelerator")
        mixed = run_mixed(seed=0)
    console = Console()
    _print_cells(console, question, cells)
    _print_merging(console, question, cells)
    _print_mixed(console, mixed)
    if options.json:
        _write("--json", options.json, lambda path: _dump(path, to_json(question, cells, mixed)))
    if options.plot:
        _write("--plot", options.plot, lambda path: draw_goodput(cells, path))
    return 0


# ---------------------------------------------------------------- files


def _require_writable(option: str, path: Path) -> None:
    """Fails before the simulation, which takes minutes, if the file cannot be written."""
    if path.is_dir():
        raise UserError(f"{option}: {path} is a directory; name a file")
    if not path.parent.is_dir():
        raise UserError(f"{option}: the directory {path.parent} does not exist; make it first")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise UserError(f"{option}: {path} cannot be written; choose another file")


def _write(option: str, path: Path, write: Callable[[Path], None]) -> None:
    """Calls `write(path)`, and turns an OSError into a UserError that names the option."""
    try:
        write(path)
    except OSError as error:
        raise UserError(
            f"{option}: {path} cannot be written: {error.strerror}; choose another file"
        ) from error


def _dump(path: Path, figures: object) -> None:
    path.write_text(json.dumps(figures, indent=1) + "\n", encoding="utf-8")


# ---------------------------------------------------------------- on the terminal


def _title(row: str) -> str:
    if row.startswith("M="):
        return f"decoupled, {row}"
    return "data parallel, rigid" if row == RIGID else "data parallel, elastic"


def _print_cells(console: Console, question: Question, cells: Sequence[Cell]) -> None:
    """Prints goodput and uptime, with a row for each method and a column for each cluster size."""
    compared = any(cell.published is not None for cell in cells)
    table = Table(title="Goodput, and uptime below", title_justify="left", show_lines=True)
    table.add_column("")
    for chips in question.chips:
        table.add_column(f"{short(chips)} chips", justify="right")
    for row in question.rows:
        line = [cell for cell in cells if cell.row == row]
        table.add_row(_title(row), *map(_cell_text, line))
    console.print(table)
    if compared:
        console.print("In brackets: the paper's value, and how far ours is from it, in points.")
    console.print(
        f"Goodput: share of chip time in finished steps, ± half the 95 % interval over "
        f"{question.seeds} seeds. Uptime: share of {RESOLUTION_S:.0f} s slots in which anybody "
        f"trains."
    )


def _cell_text(cell: Cell) -> str:
    """Formats a cell's goodput, its confidence interval, the published value and the uptime."""
    text = f"{cell.goodput:.1%}"
    if cell.low is not None and cell.high is not None:
        # This is half the width of the interval, in percentage points.
        text += f" ± {50 * (cell.high - cell.low):.1f}"
    if cell.published is not None and cell.difference is not None:
        text += f"\n({100 * cell.published:.0f}, {100 * cell.difference:+.1f})"
    return text + f"\nup {cell.uptime:.1%}"


def _print_merging(console: Console, question: Question, cells: Sequence[Cell]) -> None:
    """Prints the merge statistics of the decoupled rows."""
    if not question.learners:
        return
    table = Table(title="What the protocol made of it", title_justify="left")
    for head in ("", "merges", "contributors per merge", "tokens merged", "of the time left"):
        table.add_column(head, justify="right" if head else "left")
    for cell in cells:
        merging = cell.merging
        if merging:
            table.add_row(
                f"{cell.row}, {short(cell.chips)} chips",
                f"{merging.num_merges}",
                f"{merging.num_contributions / max(1, merging.num_merges):.1f}",
                f"{merging.merged_tokens / max(1, merging.processed_tokens):.0%}",
                f"{merging.efficiency:.1%}",
            )
    console.print(table)
    console.print(
        "No learner ever waited: the simulator checks it after every event. Of the time left: how "
        "much of the time between failures went into finished steps, after starting and catching "
        "up."
    )


def _print_mixed(console: Console, mixed: Sequence[Mixed]) -> None:
    """Prints each policy's goodput in a cluster that mixes faster and slower accelerators."""
    title = "Two kinds of accelerator, 18 % apart, each step varying by 10 %"
    table = Table(title=title, title_justify="left")
    for head in ("", "goodput", "published", "contributors per merge"):
        table.add_column(head, justify="right" if head else "left")
    for policy in mixed:
        table.add_row(
            policy.policy,
            f"{policy.goodput:.0%}",
            f"{policy.published:.0%}",
            f"{policy.contributors:.1f}",
        )
    console.print(table)


# ---------------------------------------------------------------- volunteers


def _run_volunteers(count: int, options: SimulateOptions) -> int:
    """Simulates a swarm of people at home, prints the result, and returns the exit code."""
    if not VOLUNTEERS_MIN <= count <= VOLUNTEERS_MAX:
        raise UserError(
            f"--volunteers: expected a whole number from {VOLUNTEERS_MIN} to {VOLUNTEERS_MAX}, "
            f"got {count}"
        )
    if not 0 < options.hours <= HOURS_MAX:
        raise UserError(
            f"--hours: expected a number above 0, at most {HOURS_MAX:g}, got {options.hours:g}"
        )
    if options.plot:
        raise UserError("--plot draws the table of chips; leave it out with --volunteers")
    with Console(stderr=True).status(f"{count} volunteers"):
        # The last two arguments are the seed, and whether the rounds are adaptive.
        result = run_volunteers(count, options.hours, 0, not options.fixed_rounds)
    if result.online == 0:
        raise UserError(
            f"none of {count} volunteers happened to be online in "
            f"{options.hours:g} h; give more --volunteers or more --hours"
        )
    _print_volunteers(Console(), result)
    if options.json:
        _write("--json", options.json, lambda path: _dump(path, asdict(result)))
    return 0


def _print_volunteers(console: Console, result: Volunteers) -> None:
    title = f"{result.num_volunteers} volunteers for {result.hours:g} h, no central syncer"
    table = Table(title=title, title_justify="left", show_header=False)
    table.add_column()
    table.add_column(justify="right")
    for words, value in (
        ("online at a time", f"{result.online:.1f}"),
        ("who came meanwhile", f"{result.joins}"),
        ("online time spent on inner steps", f"{result.computing:.1%}"),
        ("online time whose steps were merged", f"{result.merged:.1%}"),
        ("the same, median node", f"{result.merged_median:.1%}"),
        ("uptime", f"{result.uptime:.1%}"),
        ("merges per hour", f"{result.merges_per_hour:.0f}"),
        ("contributors per merge", f"{result.contributors:.1f}"),
        *((f"tokens {fate}", f"{share:.1%}") for fate, share in result.fates.items()),
    ):
        table.add_row(words, value)
    console.print(table)
