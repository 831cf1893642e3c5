"""Which device is taken, and what is said about one that is not there."""

import sys

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.learner import device
from p2pdiloco_daemon.learner.device import available_devices, choose_device, choose_devices


@pytest.mark.parametrize(
    ("available", "chosen"),
    [(["cpu"], "cpu"), (["cpu", "mps"], "mps"), (["cpu", "cuda", "cuda:0", "cuda:1"], "cuda")],
)
def test_auto_is_the_fastest(
    available: list[str], chosen: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device, "available_devices", lambda: available)
    assert choose_device("auto") == chosen


def test_a_device_that_is_there_is_taken() -> None:
    assert "cpu" in available_devices()
    assert choose_device("cpu") == "cpu"


def test_a_device_that_is_not_there_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "available_devices", lambda: ["cpu", "mps"])
    with pytest.raises(UserError, match="--device cuda:7 cannot be used; this machine has: cpu, m"):
        choose_device("cuda:7")


@pytest.mark.skipif(sys.platform != "linux", reason="several devices need Linux")
@pytest.mark.parametrize(
    ("wanted", "num_gpus", "devices"),
    [
        (" CUDA:2 , Cuda: 0", 3, "cuda:2 cuda:0"),
        ("cuda cuda:1", 2, "cuda:0 cuda:1"),
        ("All", 3, "cuda:0 cuda:1 cuda:2"),
        ("2", 3, "cuda:0 cuda:1"),
        ("1", 1, "cuda:0"),
        ("1,2", 3, "cuda:1 cuda:2"),
        ("cpu,CPU", 0, "cpu cpu"),
    ],
)
def test_devices_are_a_list_a_count_or_all(wanted: str, num_gpus: int, devices: str) -> None:
    assert choose_devices(wanted, num_gpus) == tuple(devices.split())


@pytest.mark.parametrize(
    ("wanted", "num_gpus", "words"),
    [
        ("cuda:0,cuda:2", 2, "there is no cuda:2; this machine has only cuda:0, cuda:1"),
        ("cuda,00", 2, "cuda:0 is named 2 times"),
        ("mps,mps", 0, "does not support mps"),
        ("cpu,cuda:0", 1, "cannot be mixed"),
        ("all", 0, "no CUDA GPU"),
        ("3", 2, "has only"),
        ("1", 2, "a count or an index"),
        ("0", 2, "write cuda:0"),
        ("gpu0,gpu1", 2, "'gpu0' is no device"),
        ("-1", 2, "'-1' is no device"),
        (" ,", 2, "expected 1 to 64 devices"),
    ],
)
def test_wrong_devices_are_refused_by_name(wanted: str, num_gpus: int, words: str) -> None:
    with pytest.raises(UserError, match=words):
        choose_devices(wanted, num_gpus)
