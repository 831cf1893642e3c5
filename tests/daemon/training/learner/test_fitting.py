"""A learner plans for its device: a Mac below its memory, and ranks for the weakest card."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.learn import mixed_precision
from p2pdiloco.models.hardware import accelerators
from p2pdiloco.models.hardware.devices import AMPERE, MPS, PASCAL, RDNA3, VOLTA
from p2pdiloco.models.memory.fit import Device
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.training.learner import fitting
from p2pdiloco_daemon.training.learner.messages import UNLIMITED, Start

GB = 10**9
SPEC = made_up_spec(RunSpec(name="run"))


@pytest.mark.parametrize(("budget", "limit_gb"), [(UNLIMITED, 9), (4 * GB, 4), (0, 0.52)])
def test_a_mac_is_held_to_its_free_memory_and_the_limit_but_gets_its_plan(
    monkeypatch: pytest.MonkeyPatch, budget: int, limit_gb: float
) -> None:
    fractions: list[float] = []
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 12 * GB)
    monkeypatch.setattr(torch._C, "_mps_setMemoryFraction", fractions.append, raising=False)
    monkeypatch.setattr(fitting, "free_memory_bytes", lambda device: 9 * GB)
    monkeypatch.setattr(fitting, "total_host_bytes", lambda: 16 * GB)
    monkeypatch.setattr(fitting, "prepare_attention", lambda *_: MPS)
    fitting.choose_fit(SPEC, Start("", "", "node", "mps", 1, budget_bytes=budget))
    assert fractions == [pytest.approx(limit_gb / 12, rel=0.01)]


@pytest.mark.parametrize(
    ("planned_gb", "num_failures", "limit_gb"), [(6.6, 0, 6.7), (6.8, 0, 7.0), (6.6, 1, 7.0)]
)
def test_a_card_keeps_vram_for_the_desktop_unless_the_learner_may_need_it(
    planned_gb: float, num_failures: int, limit_gb: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    fractions: list[float] = []
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(major=6))
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (7 * GB, 8 * GB))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda: 0)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", fractions.append)
    monkeypatch.setattr(fitting, "prepare_attention", lambda *_: PASCAL)
    monkeypatch.setattr(fitting, "learner_bytes", lambda *_: int(planned_gb * GB))
    accelerators.activate("cuda")
    fitting.choose_fit(SPEC, Start("", "", "node", "cuda", 1, num_oom_kills=num_failures))
    assert fractions[-1] == pytest.approx(limit_gb / 8)


@pytest.mark.parametrize(
    ("tflops", "expected"),
    [((3.2, 13.5, 13.8), "bf16"), ((4.5, 2.3, 4.7), "fp16"), ((3.0, 3.3, 3.3), "float32")],
)
def test_a_mac_computes_in_its_fastest_type_also_with_a_4_bit_base(
    tflops: tuple[float, ...], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The speeds are those of float32, bf16 and fp16."""
    readings = [t for each in tflops for t in [0, 1 / each] * mixed_precision._TIMED_PRODUCTS]
    monkeypatch.setattr(mixed_precision, "_TIMED_SIZE", 8)
    measured = mixed_precision.measure_fastest_type("cpu", iter(readings).__next__)
    monkeypatch.setattr(fitting, "measure_fastest_type", lambda *_: measured)
    monkeypatch.setattr(fitting, "free_memory_bytes", lambda _: GB)
    monkeypatch.setattr(mixed_precision, "BF16_MIN_PARAMETERS", 0)
    monkeypatch.setattr(accelerators, "_measured_types", {})
    assert fitting.measure_device(SPEC, "mps", 1).fastest == expected
    products = mixed_precision.MixedPrecision("4bit", torch.device("mps"))
    assert products.dtype == accelerators.float_type(expected)
    with accelerators.avoiding_fp16():
        assert fitting.measure_device(SPEC, "mps", 1).fastest != "fp16"


@pytest.fixture
def ranks_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives each rank the minimum over those that have called so far."""
    offers: list[torch.Tensor] = []

    def reduce(own: torch.Tensor, _operation: object) -> None:
        offers.append(own.clone())
        own.copy_(torch.stack(offers).amin(0))

    monkeypatch.setattr(torch.distributed, "all_reduce", reduce)


@pytest.mark.usefixtures("ranks_in_turn")
def test_radeons_plan_with_the_fused_attention_that_all_have_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(fitting, "row_of", lambda _: RDNA3)
    for found in [("bf16",), ("float32", "bf16")]:
        own = Device(GB, "bf16", traits=replace(RDNA3, fuses_attention=found))
        weakest = fitting._weakest(own, Start("", "", "node", "cuda", 1))
        assert weakest.traits.fuses_attention == ("bf16",)


@pytest.mark.usefixtures("ranks_in_turn")
def test_ranks_on_different_cards_plan_for_the_weakest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fitting, "row_of", {"cuda:0": VOLTA, "cuda:1": AMPERE}.get)
    first, second = (Start("", "", "node", name, 1) for name in ("cuda:0", "cuda:1"))
    fitting._weakest(Device(16 * GB, "fp16", traits=VOLTA), first)
    weakest = fitting._weakest(Device(8 * GB, "bf16", traits=AMPERE), second)
    assert weakest == Device(8 * GB, "fp16", traits=VOLTA)
