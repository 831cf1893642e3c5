"""Takes a training step on the device that `join` would choose. Its argument is `--device`.

It prints a `TorchReport` after each stage, so that the last tells where it has crashed or hung.
"""

import os
import sys

import torch

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.doctor.computing import TorchReport
from p2pdiloco_daemon.learner.device import choose_device, unusable_gpus

_NVIDIA_DRIVER_FILES = ("/dev/nvidia0", "/usr/lib/wsl/lib/nvidia-smi")


def main(wanted: str) -> None:
    report = _tell(TorchReport(), version=torch.__version__)
    try:
        device = choose_device(wanted)
    except UserError as error:
        _tell(report, refusal=str(error))
        return
    report = _tell(report, device=device, idle_gpus=_idle_gpus())
    if device.startswith("cuda"):
        name, free = torch.cuda.get_device_name(device), torch.cuda.mem_get_info(device)[0]
        report = _tell(report, device_name=name, free_device_bytes=free)
    _tell(report, is_right=_computes_right(device))


def _tell(report: TorchReport, **facts: object) -> TorchReport:
    report = report.model_copy(update=facts)
    sys.stdout.write(f"\n{report.model_dump_json()}\n")
    sys.stdout.flush()
    return report


def _idle_gpus() -> tuple[str, ...]:
    if not torch.cuda.is_available() and any(map(os.path.exists, _NVIDIA_DRIVER_FILES)):
        if torch.version.cuda is None:
            return ("there is an NVIDIA GPU, but this torch is built for the CPU",)
        why = f"its driver is too old for CUDA {torch.version.cuda}, or it is hidden"
        return (f"torch does not see the NVIDIA GPU: {why} by CUDA_VISIBLE_DEVICES",)
    return tuple(unusable_gpus().values())


def _computes_right(device: str) -> bool:
    """The gradient of sum((X W)^2) is 2 X^T X W. Small integers are exact in any precision."""
    values = torch.arange(64.0).reshape(8, 8) % 3
    weights = values.T.clone().to(device).requires_grad_()
    (values.to(device) @ weights).square().sum().backward()  # type: ignore[no-untyped-call]
    x = values.numpy()
    return weights.grad is not None and weights.grad.tolist() == (2 * x.T @ x @ x.T).tolist()


if __name__ == "__main__":
    main(sys.argv[1])
