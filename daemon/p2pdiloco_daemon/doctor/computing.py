"""Whether torch loads and its device computes. A child tries, since either may crash or hang."""

import os
import signal
import subprocess
from contextlib import suppress

from pydantic import BaseModel, ValidationError

from p2pdiloco_daemon.doctor.finding import Finding, Level
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.system.processes.bound import bound_command

TIMEOUT_S = 180.0
"""A CUDA build is gigabytes, and its first import from a cold disk can take minutes."""

_INSTALL = "docs/install.md#which-torch"


class TorchReport(BaseModel, frozen=True):
    """A field is None if its stage was not reached."""

    version: str | None = None
    refusal: str | None = None
    """Why `join` would refuse the device that was asked for."""
    device: str | None = None
    device_name: str | None = None
    free_device_bytes: int | None = None
    idle_gpus: tuple[str, ...] = ()
    """Why GPUs of this machine cannot be used."""
    is_right: bool | None = None
    failure: str | None = None


def try_torch(device: str, timeout_s: float = TIMEOUT_S) -> TorchReport:
    try:
        child = subprocess.run(
            bound_command("p2pdiloco_daemon.doctor.torch_process", device),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=timeout_s,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )
        output, failure = child.stdout, _failure(child.returncode, child.stderr)
    except subprocess.TimeoutExpired as error:
        output, failure = error.stdout or b"", f"no answer within {timeout_s:.0f} s"
    except OSError as error:
        output, failure = b"", f"no process can be started ({error.strerror})"
    report = TorchReport()
    for line in output.splitlines():
        with suppress(ValidationError):  # a library has printed something
            report = TorchReport.model_validate_json(line)
    return report.model_copy(update={"failure": failure})


def _failure(code: int, stderr: bytes) -> str | None:
    if code < 0:
        return f"its process was killed: {signal.strsignal(-code)}"
    if code == 0:
        return None
    lines = stderr.decode(errors="replace").strip().splitlines() or [f"exit code {code}"]
    errors = [line for line in lines if line.partition(":")[0].endswith("Error")]
    return (errors or lines)[-1][:300]  # CUDA's errors end in lines of general hints


def torch_finding(report: TorchReport) -> Finding:
    if report.version is None:
        advice = f"install torch again, in the build for this machine ({_INSTALL})"
        return Finding("torch", Level.PROBLEM, f"does not load: {report.failure}", advice)
    if report.refusal:
        return Finding("torch", Level.PROBLEM, report.refusal, "join with another --device")
    where = report.device or "its device"
    where += f" ({report.device_name})" if report.device_name else ""
    if not report.is_right:
        text = f"{report.version} fails on {where}: {report.failure or 'the result is wrong'}"
        advice = f"install another build of torch ({_INSTALL})"
        if report.device != "cpu":
            advice = f"update the GPU's driver, {advice}, or join with --device cpu"
        return Finding("torch", Level.PROBLEM, text, advice)
    text = f"{report.version} computes on {where}"
    if report.idle_gpus:
        advice = f"to use the GPU, install a torch that fits it and its driver ({_INSTALL})"
        return Finding("torch", Level.WARNING, text, advice, report.idle_gpus)
    return Finding("torch", Level.OK, text)


def learner_finding(status: JsonObject | None) -> Finding | None:
    """A learner that has made steps is proof enough, and a second process could take its memory."""
    learner = (status and status["learner"]) or {}
    if learner.get("state") not in ("training", "idle") or not learner["step_s"]:
        return None
    text = f"the running node computes on {learner['device']}, and is at step {learner['step']:,}"
    return Finding("torch", Level.OK, text)
