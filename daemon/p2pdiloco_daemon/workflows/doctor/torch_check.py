"""Checks that torch loads, and that it computes correctly on its device."""

import asyncio

from pydantic import BaseModel

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.system.processes.call import (
    ChildFailed,
    ChildFunction,
    Timeouts,
    call_in_child,
)
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level

TIMEOUT_S = 180.0
"""The time limit of the check. A CUDA build has gigabytes, and a cold import can take minutes."""

_INSTALL = "docs/how-to/install.md#which-torch"


class TorchReport(BaseModel, frozen=True):
    """What the child process has found. A field keeps its default if its stage was not reached."""

    version: str | None = None
    refusal: str | None = None
    """Why `join` would refuse the device that was asked for."""
    devices: tuple[str, ...] = ()
    """The device of each rank. Only the first is tested."""
    device_name: str | None = None
    free_device_bytes: int | None = None
    """The free memory of the GPU that has the least."""
    idle_gpus: tuple[str, ...] = ()
    """Why GPUs of this machine cannot be used."""
    is_right: bool | None = None
    """Whether the device has computed the test gradient correctly."""
    failure: str | None = None


class TorchRequest(BaseModel, frozen=True):
    """The values of `join --device` and `--devices`."""

    device: str = "auto"
    devices: str | None = None


TRY_TORCH = ChildFunction(
    "p2pdiloco_daemon.workflows.doctor.torch_process", TorchRequest, TorchReport, TorchReport
)


def try_torch(request: TorchRequest, timeout_s: float = TIMEOUT_S) -> TorchReport:
    """Tries torch in a child. If that crashes or hangs, the report says how far it got."""
    reports = [TorchReport()]

    async def keep(report: TorchReport) -> None:
        reports.append(report)

    try:
        timeouts = Timeouts(total_s=timeout_s)
        return asyncio.run(call_in_child(TRY_TORCH, request, timeouts, on_progress=keep))
    except (ChildFailed, UserError) as error:
        return reports[-1].model_copy(update={"failure": str(error)})


def torch_finding(report: TorchReport) -> Finding:
    if report.version is None:
        advice = f"install torch again, in the build for this machine ({_INSTALL})"
        return Finding("torch", Level.PROBLEM, f"does not load: {report.failure}", advice)
    if report.refusal:
        advice = "take --device auto, which is a GPU if torch can use one, and else the CPU"
        return Finding("torch", Level.PROBLEM, report.refusal, advice)
    device = report.devices[0] if report.devices else None
    where = device or "its device"
    where += f" ({report.device_name})" if report.device_name else ""
    if not report.is_right:
        text = f"{report.version} fails on {where}: {report.failure or 'the result is wrong'}"
        advice = f"install another build of torch ({_INSTALL})"
        if device != "cpu":
            advice = f"update the GPU's driver, {advice}, or join with --device cpu"
        return Finding("torch", Level.PROBLEM, text, advice)
    text = f"{report.version} computes on {where}"
    if report.idle_gpus:
        advice = f"to learn whether a build of torch can use the GPU, see {_INSTALL}"
        return Finding("torch", Level.WARNING, text, advice, report.idle_gpus)
    return Finding("torch", Level.OK, text)


def learner_finding(status: JsonObject | None) -> Finding | None:
    """Returns a finding for torch if a running learner has taken steps, and otherwise None.

    Its steps prove that torch works, and a second process could take away the learner's memory.
    """
    learner = (status and status["learner"]) or {}
    if learner.get("state") not in ("training", "idle") or not learner["step_s"]:
        return None
    text = f"the running node computes on {learner['device']}, and is at step {learner['step']:,}"
    return Finding("torch", Level.OK, text)
