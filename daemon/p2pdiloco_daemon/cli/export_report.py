"""Tells the user of `export` which model was written, how good it is, and if a newer one exists."""

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from p2pdiloco.display import printable
from p2pdiloco.optim.averaging import Average
from p2pdiloco_daemon.status.figures import UNITS
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.training.run_result import NO_RESULT, Result
from p2pdiloco_daemon.workflows.export.freshness import saved_progress
from p2pdiloco_daemon.workflows.export.model_choice import ChosenModel

if TYPE_CHECKING:
    from p2pdiloco_daemon.workflows.export.saved_models import Exported

WEIGHT_MIN = 0.5
"""Below this weight of the running average, the user is told that a better model may exist.

A node's average reaches this weight once the node has followed about 7 % of the run.
"""


def tell_which_model(model: ChosenModel, exported: Exported, not_final: str | None) -> None:
    """Prints what was exported, and the warnings about it.

    `not_final` is the warning that the peer's newest model is not the run's final one, or None.
    """
    warnings = list(exported.warnings)
    if model.flags.kept is not None:
        print(f"it is the kept version {model.flags.kept}, and not the run's newest model")
    elif model.result:
        _tell_result(model.result, exported)
    else:
        _tell_evaluation(model, exported, is_final=not_final is None)
        if not_final:
            warnings.append(not_final)
        elif model.peer.is_node and not model.flags.words:
            print(NO_RESULT)
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)


def _tell_result(result: Result, exported: Exported) -> None:
    """Prints that the model is the owner's choice, with its score."""
    print("it is the run's result, as its owner has it")
    if result.summary.earlier_model:
        print(f"{printable(result.summary.earlier_model)}; --newest writes the last")
    print(f"{exported.scale.title}: {printable(exported.held_out)}")


def _tell_evaluation(model: ChosenModel, exported: Exported, *, is_final: bool) -> None:
    """Prints which model was exported, and the result of its evaluation."""
    scale = exported.scale
    evaluation = exported.evaluated
    if evaluation:
        when = f"at {evaluation.tokens:,} {saved_progress(model.peer, model.run).unit}s"
        result = scale.with_unit(evaluation.loss) + scale.and_accuracy(evaluation.accuracy)
        # The scale names what the run is measured by, such as a loss or a reward.
        print(f"{scale.title}: {result}{evaluation.sample_words}, {when}")
        if evaluation.is_average:
            print("it is an average of the merged models up to then")
    else:
        _tell_how_recent(model.peer.directory)
        print(_which_model(exported.averages))
        if is_final:
            print("the run is finished, so no newer one will come")
        print(f"{scale.title}: {exported.held_out}")


def _which_model(averages: Sequence[Average]) -> str:
    """Returns a message that says whether the export is the newest model or an average."""
    if all(average.num_samples == 1 for average in averages):
        words = "it is the newest merged model"
    else:
        words = "it is the average of recent merged models; --newest writes the last one alone"
    if any(average.weight < WEIGHT_MIN for average in averages):
        words += (
            "\nthis node has had little time to average, so one that has followed the run for "
            "longer, such as the bootstrap peer, may hold a better model"
        )
    return words


def _tell_how_recent(node: Path) -> None:
    """Prints the age of the node's last save, and warns if its disk is full.

    A node whose disk is full goes on training in memory, and so may hold a newer model.
    """
    saved = []
    for path in node.glob("fragments/*/*"):
        with suppress(FileNotFoundError):  # A running node has just deleted the file.
            if path.suffix in (".snapshot", ".merge"):
                saved.append(path.stat())
    if not saved:
        return
    age_s = time.time() - max(each.st_mtime for each in saved)
    print(f"this is the model that the node saved last, {UNITS['ago'](max(1, age_s))}")
    if free_disk_bytes(node) < max(each.st_size for each in saved):
        print(
            f"warning: the disk of {node} is full, so a node that runs there may hold a newer "
            "model; make room, wait until its page shows no error, and export again",
            file=sys.stderr,
        )
