"""Runs `trial.py` in a child process, which releases the model's memory when it exits."""

import signal
from contextlib import suppress
from pathlib import Path

from pydantic import BaseModel
from rich.console import Console

from p2pdiloco.errors import UserError
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.preflight.report import Checked
from p2pdiloco_daemon.system.processes.piped import run_executed
from p2pdiloco_daemon.system.signals import interruptible

REFUSED = 2
"""The exit status of a trial that has found the draft at fault."""

OUT_OF_MEMORY = (
    "there is not enough memory for this model; describe a smaller one, close other programs, or "
    "start the run on a larger machine"
)

run_child = run_executed
"""How a trial is started. A forked command has the imports already, and forks it instead."""


class TrialRequest(BaseModel):
    """The input of a trial."""

    draft: RunSpec
    directory: Path
    """Where the run is built; it must be ours."""
    base: Path = Path()
    """What the draft's paths are relative to."""
    is_kept: bool = True
    """Whether the run will be served from the directory, and not only checked."""


def check_draft(request: TrialRequest) -> Checked:
    """Builds and tries the run in a child process; UserError if it cannot be trained."""
    try:
        with interruptible():
            given = request.model_dump_json(exclude_unset=True).encode()
            status, output = run_child("p2pdiloco_daemon.preflight.trial", given)
    finally:
        with suppress(OSError):  # the terminal is gone
            Console(stderr=True).show_cursor()  # a progress bar that was killed leaves it hidden
    if status == REFUSED and output:
        raise UserError(output.decode(errors="replace"))
    if status == -signal.SIGKILL:
        raise UserError(f"the trial of the run was killed; probably {OUT_OF_MEMORY}")
    if status != 0:
        raise UserError(f"the trial of the run ended with status {status}; see above")
    return Checked.model_validate_json(output)
