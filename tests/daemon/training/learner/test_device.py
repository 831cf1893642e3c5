"""Which device is taken, and what is said about one that is not there."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.member.option_checks import chosen_devices, node_options
from p2pdiloco_daemon.system import wsl
from p2pdiloco_daemon.system.sensors import card_makers
from p2pdiloco_daemon.training.learner import device
from p2pdiloco_daemon.training.learner.device import (
    available_devices,
    choose_device,
    choose_devices,
)


@pytest.mark.parametrize(
    ("available", "chosen"),
    [(["cpu"], "cpu"), (["cpu", "mps"], "mps"), (["cpu", "xpu"], "xpu"), (["cpu", "cuda"], "cuda")],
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
        ("gpu0,gpu1", 2, "'gpu0' is not a device"),
        ("-1", 2, "'-1' is not a device"),
        (" ,", 2, "expected 1 to 64 devices"),
    ],
)
def test_wrong_devices_are_refused_by_name(wanted: str, num_gpus: int, words: str) -> None:
    with pytest.raises(UserError, match=words):
        choose_devices(wanted, num_gpus)


CUDA_13 = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120", "compute_120"]


def plug_in(monkeypatch: pytest.MonkeyPatch, built_for: list[str], *capabilities: int) -> None:
    """Makes torch describe a CUDA build and cards, such as 61 for compute capability 6.1."""
    cards = [SimpleNamespace(name="Card", major=c // 10, minor=c % 10) for c in capabilities]
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.mps, "is_available", lambda: False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", cards.__len__)
    monkeypatch.setattr(torch.cuda, "get_device_properties", cards.__getitem__)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: built_for)


@pytest.mark.parametrize(
    ("built_for", "cards", "chosen"),
    [
        (CUDA_13, [61], "cpu"),
        (CUDA_13, [70], "cpu"),
        (CUDA_13, [75], "cuda"),
        (CUDA_13, [89], "cuda"),
        (CUDA_13, [130], "cuda"),
        (CUDA_13, [61, 86], "cuda:1"),
        (["sm_60", "sm_90a"], [61], "cuda"),
        (["sm_60", "sm_90a"], [120], "cpu"),
    ],
)
def test_auto_passes_over_a_gpu_for_which_torch_has_no_code_and_says_why(
    built_for: list[str],
    cards: list[int],
    chosen: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    plug_in(monkeypatch, built_for, *cards)
    assert choose_device("auto") == chosen
    why = f"training on {chosen}, because cuda:0 (Card) has compute capability {cards[0] / 10}"
    assert (why in caplog.text) == (chosen != "cuda")


@pytest.mark.parametrize("name", ["cuda", "cuda:0"])
def test_a_named_gpu_that_is_too_old_is_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, CUDA_13, 61, 86)
    with pytest.raises(UserError, match=r"capability 6\.1, for which there is no torch") as refusal:
        choose_device(name)
    assert "build" not in str(refusal.value)
    with pytest.raises(UserError, match=r"cuda:0 \(Card\) has compute capability 6\.1"):
        choose_devices(name, 2)
    assert choose_devices("cuda:1", 2) == ("cuda:1",)


def test_a_gpu_that_is_too_new_needs_another_build(monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, ["sm_90"], 120)
    with pytest.raises(UserError, match="only for sm_90, so it needs another build"):
        choose_device("cuda")


@pytest.mark.parametrize(
    ("free", "chosen"),
    [([8, 8], "cuda"), ([2, 9, 8], "cuda:1"), ([None, 1], "cuda:1"), ([8, 1, 1, 64], "cuda")],
)
def test_auto_takes_the_card_with_room(
    free: list[int | None], chosen: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def free_bytes(card: str) -> int:
        if (answer := free[int(card[-1])]) is None:
            raise UserError("out of memory")
        return answer

    plug_in(monkeypatch, CUDA_13, *[86] * len(free))
    for index, each in enumerate(free):
        torch.cuda.get_device_properties(index).is_integrated = each == 64
    monkeypatch.setattr(device, "free_gpu_bytes", free_bytes)
    assert choose_device("auto") == chosen


@pytest.mark.parametrize(
    ("maker", "built_for", "words"),
    [
        ("NVIDIA", {}, "an NVIDIA GPU, but this torch is not built for CUDA"),
        ("NVIDIA", {"cuda": "13.0"}, "too old for CUDA 13.0"),
        ("AMD", {"cuda": "13.0"}, "an AMD GPU, but this torch is not built for ROCm"),
        ("AMD", {"hip": "7.2"}, "/dev/kfd"),
        ("Intel", {"cuda": "13.0"}, "an Intel GPU, but this torch is not built for XPU"),
    ],
)
def test_a_node_that_takes_the_cpu_beside_a_gpu_says_why(
    maker: str,
    built_for: dict[str, str],
    words: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def for_the_page(*flags: str) -> tuple[str, ...]:
        arguments = parse_options(["--dir=node", *flags])
        return node_options(arguments, None, chosen_devices(arguments)).idle_gpus

    for name in ("cuda", "hip", "xpu"):
        monkeypatch.setattr(torch.version, name, built_for.get(name), raising=False)
    monkeypatch.setattr(device, "available_devices", lambda: ["cpu"])
    monkeypatch.setattr(device, "card_makers", lambda: [maker])
    assert not for_the_page("--device=cpu") and not caplog.text
    assert words in for_the_page()[0] and words in caplog.text
    with pytest.raises(UserError, match=words):
        choose_device("cuda")


def test_a_tool_of_uv_is_told_the_command_that_installs_torch_for_its_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "uv-receipt.toml").touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(torch.version, "hip", None)
    monkeypatch.setattr(torch.version, "xpu", None)
    monkeypatch.setattr(device, "available_devices", lambda: ["cpu"])
    monkeypatch.setattr(device, "card_makers", lambda: ["Intel", "AMD"])
    intel, amd = device.idle_gpus()
    assert "uv tool install --reinstall --torch-backend xpu " in intel
    assert "uv tool install" not in amd


@pytest.mark.parametrize(
    ("address", "vendor", "kind", "memory", "makers"),
    [
        ("0000:01:00.0", "0x10de", "0x030200", None, ["NVIDIA"]),
        ("0000:01:00.1", "0x10de", "0x040300", None, []),
        ("0000:03:00.0", "0x1002", "0x030000", 16 << 30, ["AMD"]),
        ("0000:03:00.0", "0x1002", "0x030000", 512 << 20, []),
        ("0000:03:00.0", "0x8086", "0x030000", None, ["Intel"]),
        ("0000:00:02.0", "0x8086", "0x030000", None, []),
        ("0000:00:02.0", "0x1234", "0x030000", None, []),
    ],
)
def test_cards_are_found_but_not_the_graphics_in_a_processor(
    tmp_path: Path, address: str, vendor: str, kind: str, memory: int | None, makers: list[str]
) -> None:
    (folder := tmp_path / "sys/bus/pci/devices" / address).mkdir(parents=True)
    for name, value in {"vendor": vendor, "class": kind, "mem_info_vram_total": memory}.items():
        if value:
            (folder / name).write_text(f"{value}\n")
    assert card_makers(tmp_path) == makers


@pytest.mark.parametrize(
    ("names", "makers"),
    [
        ("AMD Radeon(TM) Graphics\r\nAMD Radeon RX 7800 XT", ["AMD"]),
        ("Intel(R) Arc(TM) B580 Graphics", ["Intel"]),
        ("AMD Radeon(TM) RX Vega 10 Graphics\r\nIntel(R) Arc(TM) 140V GPU", []),
    ],
)
def test_under_wsl_windows_names_the_cards(
    tmp_path: Path, names: str, makers: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wsl, "is_wsl", lambda: True)
    monkeypatch.setattr(wsl, "ask", lambda *_: names)
    assert card_makers(tmp_path) == makers


ROCM_WITHOUT_KERNELS = """
class version: hip = "7.2"
class cuda: mem_get_info = lambda device: [10**10]
get_device_module = lambda device: cuda
def ones(*_, device): raise RuntimeError("HIP error: invalid device function")
"""


@pytest.mark.loopback
def test_a_radeon_without_kernels_is_passed_over_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "torch.py").write_text(ROCM_WITHOUT_KERNELS)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), *sys.path]))
    plug_in(monkeypatch, ["gfx1030", "gfx1100"], 103)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setattr(torch.version, "hip", "7.2")
    for kind, chosen in (("gfx1030:xnack-", "cuda"), ("gfx1031", "cpu")):
        torch.cuda.get_device_properties(0).gcnArchName = kind
        assert choose_device("auto") == chosen
    advice = "invalid device function); to use those of a related GPU, set HSA_OVERRIDE_GFX_VERSION"
    assert advice in caplog.text


@pytest.mark.parametrize(
    ("cards", "flags", "is_named"),
    [([86, 61, 89], [], True), ([86, 61], [], False), ([86, 61, 89], ["--device=cuda"], False)],
)
def test_a_second_card_is_named_with_the_flag_that_uses_it(
    cards: list[int],
    flags: list[str],
    is_named: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def free_bytes(card: str) -> int:
        return 8

    plug_in(monkeypatch, CUDA_13, *cards)
    monkeypatch.setattr(device, "free_gpu_bytes", free_bytes)
    assert chosen_devices(parse_options(["--dir=node", *flags])) == ("cuda",)
    assert ("--devices" in caplog.text) == is_named
    if is_named:
        assert choose_devices(caplog.text.split()[-1], len(cards)) == ("cuda:0", "cuda:2")
