"""The plan holds for every family, and for passes that a budget of tokens cuts."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest
import torch
from checkpoint_kinds import model_with_tower

from benchmarks.harness.families import FAMILIES
from benchmarks.harness.planned_step import loop_of, peak_bytes, plain_path, run_of
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.models.hardware import fused_attention
from p2pdiloco.models.hardware.devices import AMPERE, MPS, DeviceTraits
from p2pdiloco.models.memory.fit import USABLE_SHARE, Device, Fit, Preferences, learner_bytes
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.spec import RunSpec

Runs = Callable[[str, int], RunSpec]
EXHAUSTIVE = pytest.mark.exhaustive
BF16, FOUR_BITS = Fit("bf16", 1), Fit("4bit", 1, True)
CASES = {
    "llama": (256, FOUR_BITS, AMPERE),
    "qwen3": (2048, FOUR_BITS, AMPERE),
    "qwen3_moe": (256, FOUR_BITS, AMPERE),
    "qwen3_5_text": (256, Fit("bf16", 8), AMPERE),
    "qwen4_text": (1024, Fit("bf16", 2), AMPERE),
    "qwen4_moe_text": (256, FOUR_BITS, AMPERE),
    "gemma2": (2048, BF16, AMPERE),
    "gemma3_text": (2048, BF16, AMPERE),
    "gemma4_text": (256, FOUR_BITS, MPS),
    "phi3": (256, BF16, AMPERE),
    "ministral3": (256, BF16, AMPERE),
    "lfm2": (2048, FOUR_BITS, AMPERE),
    "lfm3": (256, FOUR_BITS, AMPERE),
    "granitemoehybrid": (256, BF16, AMPERE),
    "gpt_oss": (256, FOUR_BITS, AMPERE),
}
"""The length, the fit and the device with which each family is tested."""


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    def build(kind: str, length: int) -> RunSpec:
        FAMILIES[kind].model().save_pretrained(base := tmp_path_factory.mktemp(kind))
        return run_of(base, length)

    return cache(build)


def test_each_family_has_a_case() -> None:
    assert CASES.keys() == FAMILIES.keys()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "length", "fit", "row"),
    [
        *(
            pytest.param(kind, *case, id=kind, marks=() if kind == "llama" else EXHAUSTIVE)
            for kind, case in CASES.items()
        ),
        pytest.param("llama", 256, Fit("float32", 4), MPS, id="llama on a Mac", marks=EXHAUSTIVE),
    ],
)
def test_the_plan_is_near_the_peak(
    kind: str, length: int, fit: Fit, row: DeviceTraits, runs: Runs, ledger: Ledger
) -> None:
    spec, ledger.memory_bytes = runs(kind, length), 1 << 32
    with imitating(row):
        with plain_path():
            plain_bytes = peak_bytes(spec, fit)
        assert peak_bytes(spec, fit) <= 1.02 * plain_bytes  # the shortcuts take no more
    ratio = learner_bytes(spec, fit, row) / plain_bytes
    print(f"plan / peak: {ratio:.2f}")  # noqa: T201  # for `pytest -s`
    if (kind, length, fit.precision) == ("lfm2", 2048, "4bit") and 0.88 <= ratio < 0.9:
        pytest.xfail("a known miss, which the manual states")
    assert 0.9 <= ratio <= 1.3


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", pytest.param("granitemoehybrid", marks=EXHAUSTIVE)])
def test_only_the_long_example_is_checkpointed_and_all_passes_fit(
    kind: str, runs: Runs, ledger: Ledger
) -> None:
    spec, lengths, passes = runs(kind, 1024), [1024, *[40] * 9], []
    free = int(0.7 * learner_bytes(spec, Fit("float32", 1), AMPERE) / USABLE_SHARE)
    fit = plan_fit(spec, Device(free, traits=AMPERE), Preferences())
    ledger.memory_bytes = ledger.used_bytes + free
    with imitating(AMPERE):
        loop = loop_of(spec, fit, lengths)
        loop.model.model.layers[0].register_forward_pre_hook(
            lambda layer, inputs: passes.append(
                (*inputs[0].shape[:2], layer.gradient_checkpointing)
            )
        )
        losses = [loop.step().loss for _ in range(2)]
    assert loop.fit == fit
    assert {each[1:] for each in passes if each[1] >= 40} == {(1024, True), (40, False)}
    assert max(rows for rows, width, _ in passes if width == 40) > 1
    by_rows = loop_of(spec, replace(fit, budget=None), lengths, "cpu")
    assert losses == pytest.approx([by_rows.step().loss for _ in range(2)], abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("wanted", [{"micro_batch_size": 2}, {"gradient_checkpointing": True}])
def test_what_the_owner_has_fixed_holds_for_every_pass(wanted: dict, runs: Runs) -> None:
    card = Device(1 << 30, traits=AMPERE)
    assert plan_fit(runs("llama", 1024), card, Preferences(**wanted)).budget is None


@pytest.mark.slow
def test_each_failure_plans_less_memory(runs: Runs) -> None:
    spec, card = runs("llama", 1024), Device(1 << 30, traits=AMPERE)
    fits = list(dict.fromkeys(plan_fit(spec, card, Preferences(), n) for n in range(9)))
    sizes = [learner_bytes(spec, fit, AMPERE) for fit in fits]
    assert sizes == sorted(set(sizes), reverse=True) and fits[0].budget and not fits[-1].budget


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "rows_key", "num_rows"),
    [
        ("gemma4_text", "vocab_size_per_layer_input", 1 << 15),
        pytest.param("qwen4_moe_text", "ngram_vocab_size_base", 1 << 18, marks=EXHAUSTIVE),
    ],
)
def test_lookup_tables_never_reach_a_card(
    kind: str, rows_key: str, num_rows: int, tmp_path: Path, ledger: Ledger
) -> None:
    model = FAMILIES[kind].model(**{rows_key: num_rows})
    model.save_pretrained(tmp_path)
    spec, fit = run_of(tmp_path, 32), Fit("4bit", 1, True)
    with imitating(AMPERE):
        taken = max(peak_bytes(spec, fit), learner_bytes(spec, fit, AMPERE))
        loss = loop_of(spec, fit, [32]).step().loss
    assert taken < max(each.numel() for each in model.parameters())
    assert loss == pytest.approx(loop_of(spec, fit, [32], "cpu").step().loss, abs=0.005)


@EXHAUSTIVE
@pytest.mark.usefixtures("ledger")
def test_a_checkpoint_with_a_tower_leaves_its_table_on_the_host_too(tmp_path: Path) -> None:
    model_with_tower("qwen4_moe").save_pretrained(tmp_path)
    spec, fit = run_of(tmp_path, 32), Fit("4bit", 1, True)
    with imitating(AMPERE):
        loop = loop_of(spec, fit, [32])
        loss = loop.step().loss
    table = loop.model.get_decoder().layers[0].ple.ple_embedding.ngram_embedding
    assert table.weight.device.type == "cpu"
    assert loss == pytest.approx(loop_of(spec, fit, [32], "cpu").step().loss, abs=0.005)


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(("row", "types"), [(AMPERE, ("float32", "bf16")), (MPS, ())])
def test_a_check_finds_fused_attention(row: DeviceTraits, types: tuple[str, ...]) -> None:
    with imitating(row):
        assert fused_attention.try_fused_attention(DEVICE, 32) == types


def test_a_wrong_fused_kernel_is_switched_off(monkeypatch: pytest.MonkeyPatch) -> None:
    attend, is_on = (
        fused_attention.scaled_dot_product_attention,
        torch.backends.cuda.flash_sdp_enabled,
    )
    monkeypatch.setattr(
        fused_attention, "scaled_dot_product_attention", lambda *a, **k: attend(*a, **k) + is_on()
    )
    kinds = torch.nn.attention.SDPBackend
    with torch.nn.attention.sdpa_kernel([kinds.MATH, kinds.FLASH_ATTENTION]):  # restores them
        assert fused_attention.try_fused_attention("cpu", 32) == () and not is_on()


@pytest.mark.slow
def test_a_cpu_has_room_for_as_many_tokens_again_after_a_long_prefix(runs: Runs) -> None:
    spec, cpu = runs("llama", 1024), Device(1 << 33, cpu_threads=1)
    fits = [plan_fit(spec, replace(cpu, prefix_tokens=n), Preferences()) for n in (0, 200, 900)]
    assert [fit.budget.num_tokens for fit in fits] == [512, 512, 1800]
