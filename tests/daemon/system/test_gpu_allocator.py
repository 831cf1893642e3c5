"""A learner asks for expandable segments only where they work, and the user has set nothing."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from p2pdiloco_daemon.system import gpu_allocator
from p2pdiloco_daemon.system.gpu_allocator import expand_segments

VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF")


@pytest.fixture
def settings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Plugs in an NVIDIA GPU under Linux, and returns what its allocator is told."""
    settings: list[str] = []
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(gpu_allocator, "is_wsl", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace())
    monkeypatch.setattr(torch._C, "_accelerator_setAllocatorSettings", settings.append)
    monkeypatch.setattr(torch, "empty", Mock())
    return settings


def test_an_nvidia_gpu_gets_expandable_segments(settings: list[str]) -> None:
    assert expand_segments("cuda:1") is None
    assert settings == ["expandable_segments:True"]


@pytest.mark.parametrize("variable", VARIABLES)
def test_the_user_s_settings_are_kept(
    variable: str, settings: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, "max_split_size_mb:128")
    assert expand_segments("cuda") is None and settings == []


@pytest.mark.parametrize("machine", ["a CPU", "ROCm", "WSL", "integrated"])
def test_other_machines_keep_the_default(
    machine: str, settings: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    gpu = SimpleNamespace(is_integrated=machine == "integrated")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    monkeypatch.setattr(torch.version, "cuda", None if machine == "ROCm" else "13.0")
    monkeypatch.setattr(gpu_allocator, "is_wsl", lambda: machine == "WSL")
    assert expand_segments("cpu" if machine == "a CPU" else "cuda") is None and settings == []


def test_a_driver_that_refuses_them_gets_the_default_and_a_warning(
    settings: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    refusal = RuntimeError("CUDA driver error: operation not supported")
    monkeypatch.setattr(torch, "empty", Mock(side_effect=refusal))
    assert str(refusal) in expand_segments("cuda")
    assert settings[-1] == "expandable_segments:False"
