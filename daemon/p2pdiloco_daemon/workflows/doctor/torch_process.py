"""The child process that computes a gradient on the device that `join` would use."""

from collections.abc import Callable

import torch

from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import best_traits
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.system.sensors import free_memory_bytes
from p2pdiloco_daemon.training.learner.device import (
    choose_device,
    choose_devices,
    count_gpus,
    idle_gpus,
)
from p2pdiloco_daemon.workflows.doctor.torch_check import TRY_TORCH, TorchReport, TorchRequest


def _try(request: TorchRequest, report_progress: Callable[[TorchReport], None]) -> TorchReport:
    """Tests torch, and reports after each stage so that the caller knows where a crash was."""

    def extend(report: TorchReport, **facts: object) -> TorchReport:
        report = report.model_copy(update=facts)
        report_progress(report)
        return report

    report = extend(TorchReport(), version=str(torch.__version__))
    try:
        if request.devices is None:
            devices: tuple[str, ...] = (choose_device(request.device),)
        else:
            devices = choose_devices(request.devices, count_gpus())
    except UserError as error:
        return extend(report, refusal=str(error))
    report = extend(report, devices=devices, idle_gpus=idle_gpus())
    report = extend(report, device_name=_name_of(devices[0]))
    if not best_traits(devices[0]).shares_host_memory:
        report = extend(report, free_device_bytes=min(map(free_memory_bytes, devices)))
    return extend(report, is_right=_computes_right(devices[0]))


def _name_of(device: str) -> str | None:
    if device.startswith("mps"):
        return torch.backends.mps.get_name()
    return getattr(torch.get_device_module(device), "get_device_name", lambda _: None)(device)


def _computes_right(device: str) -> bool:
    """Whether the device computes the gradient of sum((X W)^2), which is 2 X^T X W.

    The inputs are small integers, which are exact in any precision.
    """
    values = torch.arange(64.0).reshape(8, 8) % 3
    weights = values.T.clone().to(device).requires_grad_()
    (values.to(device) @ weights).square().sum().backward()  # type: ignore[no-untyped-call]
    x = values.numpy()
    return weights.grad is not None and weights.grad.tolist() == (2 * x.T @ x @ x.T).tolist()


if __name__ == "__main__":
    serve(TRY_TORCH, _try)
