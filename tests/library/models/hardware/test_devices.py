"""Each kind of device gets its row of the table, and the row is what a learner does."""

from types import SimpleNamespace

import pytest
import torch

from p2pdiloco.learn.mixed_precision import MixedPrecision, fastest_precision
from p2pdiloco.models.hardware import devices
from p2pdiloco.models.hardware.accelerators import (
    activate,
    avoiding_fp16,
    has_native_bf16,
    limit_memory,
    traits_of,
)
from p2pdiloco.models.hardware.devices import DeviceTraits
from p2pdiloco_daemon.system import sensors

CARDS = {
    "GTX 1080": ("cuda", {"major": 6}),
    "T4": ("cuda", {"major": 7}),
    "RTX 3090": ("cuda", {"major": 8}),
    "RTX 5090": ("cuda", {"major": 12}),
    "MI100": ("cuda", {"major": 9, "gcnArchName": "gfx908:sramecc+:xnack-"}),
    "MI250": ("cuda", {"major": 9, "gcnArchName": "gfx90a:sramecc+:xnack-"}),
    "MI300": ("cuda", {"major": 9, "gcnArchName": "gfx942"}),
    "RX 6800": ("cuda", {"major": 10, "gcnArchName": "gfx1030"}),
    "RX 7900": ("cuda", {"major": 11, "gcnArchName": "gfx1100"}),
    "Arc": ("xpu", {"has_subgroup_matrix_multiply_accumulate": True}),
    "Iris": ("xpu", {"has_subgroup_matrix_multiply_accumulate": False}),
    "M3": ("mps", {}),
    "unknown": ("hpu", {}),
    "CPU": ("cpu", {}),
}
ALL = "float32 bf16 fp16"
ROWS = [
    ("CPU", "float32", ALL, ALL, "adamw host compile"),
    ("GTX 1080", "float32", "float32 fp16", "", "adamw pins"),
    ("T4", "fp16", "float32 fp16", "", "adamw pins compile"),
    ("RTX 3090", "bf16", ALL, "bf16 fp16", "tf32 adamw pins compile"),
    ("RTX 5090", "bf16", ALL, "bf16 fp16", "tf32 adamw pins compile"),
    ("MI100", "fp16", "", "", "adamw pins"),
    ("MI250", "bf16", ALL, "bf16 fp16", "adamw pins compile"),
    ("MI300", "bf16", ALL, "bf16 fp16", "adamw pins compile"),
    ("RX 6800", "fp16", "", "", "adamw pins"),
    ("RX 7900", "bf16", "", "", "adamw pins compile"),
    ("Arc", "bf16", "", "", "adamw pins compile"),
    ("Iris", "float32", "", "", "adamw pins compile"),
    ("M3", "float32", "", "", "adamw host"),
    ("unknown", "float32", "", "", ""),
]


def plug_in(monkeypatch: pytest.MonkeyPatch, card: str) -> str:
    """Makes torch describe the GPU, and returns its device."""
    kind, properties = CARDS[card]
    monkeypatch.setattr(torch.version, "hip", "7.2" if "gcnArchName" in properties else None)
    described = SimpleNamespace(**properties)
    for module in (torch.cuda, torch.xpu):
        monkeypatch.setattr(module, "get_device_properties", lambda _: described)
    return kind


def features(row: DeviceTraits) -> str:
    has = {
        "tf32": row.has_tf32,
        "adamw": row.fuses_adamw,
        "pins": row.pins_memory,
        "host": row.shares_host_memory,
        "compile": row.compiles,
    }
    return " ".join(name for name in has if has[name])


@pytest.mark.parametrize(("card", "precision", "fused", "fused_grouped", "expected"), ROWS)
def test_each_card_has_its_row(
    monkeypatch: pytest.MonkeyPatch,
    card: str,
    precision: str,
    fused: str,
    fused_grouped: str,
    expected: str,
) -> None:
    device = plug_in(monkeypatch, card)
    row = traits_of(device)
    assert (row.kind, row.precision, features(row)) == (device, precision, expected)
    assert " ".join(row.fuses_attention) == fused
    assert " ".join(row.fuses_grouped_attention) == fused_grouped
    if device != "cpu":
        assert fastest_precision(10**8, device, clock=lambda: pytest.fail("timed")) == precision
        assert fastest_precision(10**6, device, clock=lambda: pytest.fail("timed")) == "float32"
        assert has_native_bf16(torch.device(device)) == (precision == "bf16")


def test_unlike_cards_scale_the_gradients_of_a_4_bit_base_alike(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cards = (torch.device(plug_in(monkeypatch, card)) for card in ("GTX 1080", "T4", "RTX 3090"))
    (scale,) = {MixedPrecision("4bit", card).loss_scale for card in cards}
    assert scale > 1


@pytest.mark.parametrize("card", [card for card, *_ in ROWS])
def test_only_a_card_that_would_choose_fp16_changes_after_an_overflow(
    card: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    row = traits_of(device := plug_in(monkeypatch, card))
    with avoiding_fp16():
        assert traits_of(device).half == "bf16"
        assert (traits_of(device) == row) == (row.precision != "fp16")
    assert traits_of(device) == row


def test_the_kernels_of_linear_attention_are_advised_from_ampere_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rows = (traits_of(plug_in(monkeypatch, card)) for card in ("GTX 1080", "T4", "RTX 3090"))
    assert [row.speeds_up_linear_attention for row in rows] == [False, False, True]


def test_every_row_belongs_to_a_tested_card(monkeypatch: pytest.MonkeyPatch) -> None:
    assert {traits_of(plug_in(monkeypatch, card)) for card, *_ in ROWS} > set(devices.TABLE)


@pytest.mark.parametrize("is_exact", [False, True])
def test_the_named_card_becomes_current_and_rounds_only_where_it_may(
    monkeypatch: pytest.MonkeyPatch, is_exact: bool
) -> None:
    plug_in(monkeypatch, "RTX 3090")
    current: list[torch.device] = []
    fractions: list[float] = []
    monkeypatch.setattr(torch.cuda, "set_device", current.append)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (5 << 30, 8 << 30))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: 1 << 30)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", fractions.append)
    backends = torch.backends.cuda.matmul, torch.backends.cudnn
    before = [each.allow_tf32 for each in backends]
    activate("cuda:1", is_exact=is_exact)
    rounds = [each.allow_tf32 for each in backends]
    backends[0].allow_tf32, backends[1].allow_tf32 = before
    assert (current, rounds) == ([torch.device("cuda:1")], [not is_exact] * 2)
    assert fractions == [6 / 8], "under WSL a card would borrow the host's memory"


@pytest.mark.parametrize(("is_integrated", "free_gib"), [(True, 16), (False, 2)])
def test_an_integrated_gpu_may_use_the_memory_of_cached_files(
    monkeypatch: pytest.MonkeyPatch, is_integrated: bool, free_gib: int
) -> None:
    gpu = SimpleNamespace(major=7, is_integrated=is_integrated, total_memory=32 << 30)
    fractions: list[float] = []
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (2 << 30, 32 << 30))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: 0)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", fractions.append)
    monkeypatch.setattr(sensors, "free_host_bytes", lambda: 16 << 30)
    activate("cuda")
    limit_memory("cuda", sensors.free_memory_bytes("cuda"))
    assert fractions == [free_gib / 32]
    assert traits_of("cuda").shares_host_memory == is_integrated
