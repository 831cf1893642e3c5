"""`doctor --device`: tests every task on a device, in child processes that may crash or hang."""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import gettempdir
from types import NoneType

from pydantic import BaseModel
from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.files import locked_scratch, remove_killed_scratch
from p2pdiloco_daemon.system.disk import free_disk_bytes
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
)
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level
from p2pdiloco_daemon.workflows.doctor.torch_check import TorchRequest, torch_finding, try_torch

PARTS = (
    "text",
    "chat",
    "dpo",
    "pictures",
    "experts",
    "vit",
    "resnet",
    "rl",
    "rollout",
    "4bit",
    "shortcuts",
    "fits",
    "speed",
)
"""The tests, in order. The slowest comes last, so that it cannot use up the others' time."""

TOTAL_S = 180.0
"""The time limit for all parts. It starts after the check of torch, whose first import alone can
take longer."""
PART_S = 75.0
"""The time limit for one part, so that a hung part leaves time for the others.

`speed` takes about half of this on a CPU.
"""

SCRATCH_BYTES = 300_000_000
"""The temporary disk space that the tests need, mostly for the checkpoint of `speed`."""
_SCRATCH_PREFIX = "p2pdiloco-doctor-"

TRACEBACK_LINES = 30
"""The finding of a crashed part shows this many lines from the end of its stderr."""

NO_GPU = Finding("GPU", Level.SKIPPED, "no GPU was tested: the parts below run on the CPU")


class DeviceRequest(BaseModel, frozen=True):
    """The parts that a child process is to test."""

    device: str
    parts: tuple[str, ...]
    scratch: Path
    """A temporary folder. The caller removes it, since the child may be killed."""


TRY_DEVICE = ChildFunction(
    "p2pdiloco_daemon.workflows.doctor.device_process", DeviceRequest, Finding, NoneType
)


def examine_device(request: TorchRequest, tell: Callable[[Finding], None]) -> None:
    """Checks torch, and then each part on the device that `join` would use."""
    report = try_torch(request)
    tell(torch_finding(report))
    if report.is_right:
        if report.devices[0] == "cpu":
            tell(NO_GPU)
        try_device(report.devices[0], tell)


def advice_for(device: str) -> str:
    """Returns the advice for a part that has failed."""
    on_cpu = "" if device == "cpu" else " or --device cpu"
    return f"attach the report to a bug; another --precision{on_cpu} may work meanwhile"


def try_device(device: str, tell: Callable[[Finding], None], parts: Sequence[str] = PARTS) -> None:
    """Calls `tell` with one finding for each part. After a failure, a new child does the rest."""
    left = list(parts)
    deadline = time.monotonic() + TOTAL_S

    async def take(finding: Finding) -> None:
        left.remove(finding.check)
        tell(finding)

    with _scratch() as scratch:
        while left:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                break
            request = DeviceRequest(device=device, parts=tuple(left), scratch=scratch)
            timeouts = Timeouts(total_s=left_s, first_progress_s=PART_S, next_progress_s=PART_S)
            try:
                asyncio.run(call_in_child(TRY_DEVICE, request, timeouts, on_progress=take))
            except (ChildFailed, UserError) as error:
                if left and time.monotonic() < deadline:
                    tell(_failure(left.pop(0), device, error))
    for part in left:
        advice = "close other programs, and try again"
        tell(Finding(part, Level.WARNING, f"not done within {TOTAL_S:.0f} s in all", advice))


@contextmanager
def _scratch() -> Iterator[Path]:
    """Yields a temporary folder with enough room, after removing any that a killed doctor left."""
    advice = "make room, or name another folder in TMPDIR"
    with ExitStack() as stack:
        try:
            parent = Path(gettempdir())
            remove_killed_scratch(parent, _SCRATCH_PREFIX)
            free = free_disk_bytes(parent)
            if free < SCRATCH_BYTES:
                needs = f"the test needs {decimal(SCRATCH_BYTES)} in {parent}"
                raise UserError(f"{needs}, where {decimal(free)} are free; {advice}")
            scratch = stack.enter_context(locked_scratch(parent, _SCRATCH_PREFIX))
        except OSError as error:
            raise UserError(
                f"the test cannot make a temporary folder ({error}); {advice}"
            ) from error
        yield scratch


def _failure(part: str, device: str, error: ChildFailed | UserError) -> Finding:
    stderr = error.stderr_tail if isinstance(error, ChildFailed) else ""
    lines = [line for line in stderr.splitlines() if line.strip(" ^~")]
    return Finding(
        part, Level.PROBLEM, str(error), advice_for(device), tuple(lines[-TRACEBACK_LINES:])
    )
