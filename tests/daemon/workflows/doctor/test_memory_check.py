"""The doctor's memory check uses the options of the last `join`."""

from pathlib import Path

import pytest
from rich.filesize import decimal

from p2pdiloco.models.memory.fit import Preferences
from p2pdiloco.spec import GenesisSpec, Manifest, RunSpec, TensorLayout
from p2pdiloco_daemon.cli import doctor
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.memory.resources import memory_to_join
from p2pdiloco_daemon.workflows.doctor import checks
from p2pdiloco_daemon.workflows.doctor.target import Target
from p2pdiloco_daemon.workflows.doctor.torch_check import TorchReport, TorchRequest, try_torch

TENSORS = tuple(TensorLayout(name=name, shape=(10**8,)) for name in "abcdef")
GENESIS = GenesisSpec(
    num_parameters=6 * 10**8,
    tensors=TENSORS,
    state_digests=("0" * 64,) * 6,
    manifest=Manifest(task="text"),
)
SPEC = RunSpec(name="large", genesis=GENESIS)
GPUS = {"device": "cuda:0", "more_devices": ("cuda:1",)}


def working_torch(request: TorchRequest) -> TorchReport:
    devices = (request.devices or request.device).replace("auto", "cpu").split(",")
    free = None if "cpu" in devices else 10**12
    return TorchReport(version="2.13", devices=devices, free_device_bytes=free, is_right=True)


@pytest.mark.parametrize(
    ("joined_with", "device", "options"),
    [
        ([], None, {}),
        (["--devices=cpu,cpu"], None, {"more_devices": ("cpu",)}),
        (["--devices=cuda:0,cuda:1"], None, GPUS),
        (["--devices=cuda:0,cuda:1", "--shard"], None, GPUS | {"shard": True}),
        (["--devices=cuda:0,cuda:1", "--shard"], "cpu", {}),
        (["--precision=bf16"], None, {"preferences": Preferences(precision="bf16")}),
        (["--attach"], None, {"attach": True}),
    ],
)
def test_the_doctor_needs_what_join_needs(
    joined_with: list[str],
    device: str | None,
    options: dict[str, object],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    target = Target(directory=tmp_path, has_joined=True, spec=SPEC)
    monkeypatch.setattr(doctor, "read_target", lambda *_: target)
    monkeypatch.setattr(checks, "try_torch", working_torch)
    remember_options(tmp_path, joined_with)
    read = doctor._read(doctor.DoctorOptions(dir=tmp_path, device=device), None)
    (text,) = (each.text for each in checks.examine(*read) if each.check == "memory")

    needs = memory_to_join(SPEC, ComputeOptions(**options))
    on_gpu = f", and {decimal(needs.gpu_bytes)} on the GPU" if needs.gpu_bytes else ""
    assert text.endswith(f"this run needs about {decimal(needs.host_bytes)}{on_gpu}")


@pytest.mark.slow
@pytest.mark.loopback
def test_devices_are_resolved_as_join_does() -> None:
    report = try_torch(TorchRequest(devices="CPU, cpu"))
    assert (report.devices, report.is_right, report.failure) == (("cpu", "cpu"), True, None)
