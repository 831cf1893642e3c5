"""The check, admission and the learner agree on what real cards can train.

The models have their real shapes, and their memory is measured as an owner would. Only what the
driver and the attention probe would report is made up.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from costly_cases import exhaustive, exhaustive_but
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.harness.devices.cards import Machine, card
from benchmarks.harness.devices.real_sizes import CHANGES, write_zeros
from benchmarks.harness.families import FAMILIES
from benchmarks.harness.planned_step import run_of
from p2pdiloco.errors import UserError
from p2pdiloco.models.hardware.devices import MPS, RDNA3, VOLTA
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.models.memory.fit import (
    RESERVED_VRAM_BYTES,
    Device,
    Preferences,
    learner_bytes,
    leaves_spare,
    offloaded_bytes,
)
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight import model_placement, own_machine
from p2pdiloco_daemon.owner.preflight.launch import Hardware, OwnNode
from p2pdiloco_daemon.owner.preflight.machines import (
    CARDS_GIB,
    gpus_that_join,
    smallest_card_length,
    who_can_join,
)
from p2pdiloco_daemon.owner.preflight.own_machine import OwnMachine, TooLong
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner import fitting
from p2pdiloco_daemon.training.learner.fitting import consequences
from p2pdiloco_daemon.training.learner.messages import Start
from p2pdiloco_daemon.training.memory import resources
from p2pdiloco_daemon.training.memory.estimates import DAEMON_FIXED_BYTES

pytestmark = pytest.mark.slow

QWEN = {"model_type": "qwen3", "num_hidden_layers": 36, "vocab_size": 151_936, "head_dim": 128}
MODELS = {
    **CHANGES,
    "Qwen3-4B": QWEN
    | {"hidden_size": 2560, "intermediate_size": 9728, "tie_word_embeddings": True},
}
"""Where each config differs from that of Llama 3.1 8B."""
RTX_4060 = replace(card(8), free_bytes=7_440_000_000)
RTX_3090 = replace(card(24), free_bytes=24_370_000_000)
RADEON = replace(card(12), traits=RDNA3)
MAC = Device((16 << 30) * 2 // 3, traits=MPS)
T4 = Device(15_600_000_000, "fp16", traits=VOLTA)
Runs = Callable[[str], RunSpec]


def fusing(device: Device) -> Device:
    return replace(device, traits=replace(device.traits, fuses_attention=("float32", "bf16")))


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    @cache
    def measured(name: str) -> RunSpec:
        base = write_zeros(tmp_path_factory.mktemp("base"), "Llama-3.1-8B", **MODELS[name])
        return run_of(base, 4096)

    return measured


def install(device: Device, monkeypatch: pytest.MonkeyPatch, ram_bytes: int = 12 * 10**9) -> None:
    async def ask_child(function: object, *_: object, **__: object) -> object:
        return device.free_bytes if function is resources.FREE_GPU_BYTES else device.traits

    host_bytes = device.free_bytes if device.traits.shares_host_memory else ram_bytes
    monkeypatch.setattr(resources, "call_in_child", ask_child)
    monkeypatch.setattr(resources, "free_host_bytes", lambda: host_bytes - DAEMON_FIXED_BYTES)
    monkeypatch.setattr(resources, "reclaimable_bytes", lambda: 0)
    monkeypatch.setattr(resources, "free_disk_bytes", lambda _: 10**12)
    monkeypatch.setattr(model_placement, "choose_device", lambda _: device.traits.kind)
    monkeypatch.setattr(model_placement, "free_memory_bytes", lambda _: device.free_bytes)
    monkeypatch.setattr(own_machine, "learner_traits", lambda _: device.traits)


def join(spec: RunSpec, device: Device, **given: object) -> None:
    options = ComputeOptions(device=device.traits.kind, **given)
    asyncio.run(resources.require_resources_to_join(spec, options, Path()))


def check(spec: RunSpec, **options: object) -> list[str]:
    return OwnMachine(Hardware(node=OwnNode(**options))).require_fit(spec)


def chosen_length(spec: RunSpec, **options: object) -> int:
    try:
        check(spec, chooses_length=True, **options)
    except TooLong as shorter:
        return shorter.length
    return spec.data.sequence_length


def learner_fits(spec: RunSpec, device: Device) -> bool:
    fit = plan_fit(spec, device, Preferences())
    return learner_bytes(spec, fit, device.traits) <= device.free_bytes


@pytest.mark.parametrize(
    ("length", "gib"), [(3400, 8), exhaustive(500, 8), *(exhaustive(8000, n) for n in CARDS_GIB)]
)
def test_8_b_fits_every_card(
    gib: int, length: int, runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Llama-3.1-8B"), length)
    device = card(gib)
    install(device, monkeypatch)
    assert learner_fits(spec, device) and who_can_join(spec, 0)[CARDS_GIB.index(gib)].precision
    assert check(spec) == []
    join(spec, device)


@pytest.mark.exhaustive
def test_all_name_the_same_length_where_even_streaming_is_not_enough(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Llama-3.1-8B"), 30_000)
    device = card(8)
    install(device, monkeypatch, 24 * 10**9)
    listed = who_can_join(spec, 0)
    shorter = chosen_length(spec)
    assert not learner_fits(spec, device) and 12_000 < shorter == listed[0].length_max
    with pytest.raises(UserError, match=f"--max-length {shorter} "):
        check(spec)
    with pytest.raises(UserError, match=f"32 of the layers streamed.*--max-length {shorter} "):
        join(spec, device)
    assert gpus_that_join(listed).startswith(
        f"GPUs of 12 GB or more can join; 8 GB would need --max-length {shorter}; "
        "12 GB would stream layers, with "
    )
    spec = with_length(spec, shorter)
    install(replace(device, free_bytes=device.free_bytes - 200_000_000), monkeypatch, 24 * 10**9)
    assert check(spec) == []
    join(spec, device)


@pytest.mark.parametrize(
    ("machine", "length"),
    [(Machine(8, 16), 6000), (Machine(12, 16), 21_500), (Machine(24, 32), 60_000)],
)
def test_offloading_alone_admits_long_contexts(machine: Machine, length: int, runs: Runs) -> None:
    spec = with_length(runs("Llama-3.1-8B"), length)
    fit = machine.fit(spec)
    assert fit.offloads_activations and not fit.num_streamed_layers
    assert machine.capacity.shortage(spec) is None


@pytest.mark.parametrize("length", [4096, 8000])
def test_a_small_card_offloads_only_its_long_chats(length: int, runs: Runs) -> None:
    spec = with_length(runs("Qwen3-8B"), length)
    fit = plan_fit(spec, RTX_4060, Preferences())
    assert fit.resident_budget.num_rows(1500) and not fit.resident_budget.num_rows(length)
    resident = replace(fit, offloads_activations=False, resident_budget=None)
    shorter = with_length(spec, fit.resident_budget.num_tokens)
    needed = learner_bytes(shorter, resident.without_budgets(), RTX_4060.traits)
    assert needed <= learner_bytes(spec, fit, RTX_4060.traits) <= RTX_4060.free_bytes


@pytest.mark.parametrize(("ram_gb", "streams"), [(8, True), (2.2, False)])
def test_a_plan_takes_the_last_of_the_vram_only_if_it_cannot_stream(
    ram_gb: float, streams: bool, runs: Runs
) -> None:
    spec = with_length(runs("Qwen3-8B"), 6500)
    fit = plan_fit(spec, replace(RTX_4060, host_bytes=int(ram_gb * 1e9)), Preferences())
    left_bytes = RTX_4060.free_bytes - learner_bytes(spec, fit, RTX_4060.traits)
    assert left_bytes >= 0
    assert bool(fit.num_streamed_layers) == (left_bytes >= RESERVED_VRAM_BYTES) == streams


def test_a_large_card_offloads_its_long_chats_and_keeps_16_bits(runs: Runs) -> None:
    spec = with_length(runs("Qwen3-8B"), 8000)
    fit = plan_fit(spec, RTX_3090, Preferences())
    assert fit.precision == "bf16" and fit.offloads_activations
    assert fit.resident_budget.num_rows(6000)
    assert leaves_spare(learner_bytes(spec, fit, RTX_3090.traits), RTX_3090.free_bytes)
    listed = who_can_join(spec, 0)[CARDS_GIB.index(24)]
    assert listed.precision == "bf16"


@pytest.mark.parametrize(
    ("length", "gib"), [(8000, 8), exhaustive(4096, 8), exhaustive(6500, 8), exhaustive(8000, 24)]
)
def test_the_list_of_machines_names_what_the_learner_moves_to_ram(
    length: int, gib: int, runs: Runs
) -> None:
    spec = with_length(runs("Qwen3-8B"), length)
    fit = plan_fit(spec, card(gib), Preferences())
    listed = who_can_join(spec, 0)[CARDS_GIB.index(gib)]
    assert listed.precision == fit.precision
    assert listed.offloads_activations and fit.offloads_activations
    assert listed.num_streamed_layers == fit.num_streamed_layers
    one_row = fit.at_most(1).without_budgets()
    assert listed.host_bytes > offloaded_bytes(spec, one_row, card(gib).traits)


def test_the_length_for_the_smallest_card_is_one_at_which_it_does_not_stream(runs: Runs) -> None:
    spec = with_length(runs("Qwen3-8B"), 8000)
    length = smallest_card_length(spec)
    assert length and plan_fit(spec, RTX_4060, Preferences()).num_streamed_layers
    assert not plan_fit(with_length(spec, length), RTX_4060, Preferences()).num_streamed_layers


def test_a_large_card_without_spare_ram_still_joins_in_4_bits(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Qwen3-8B"), 8000)
    install(RTX_3090, monkeypatch, 4 * 10**9)
    join(spec, RTX_3090)
    fit = plan_fit(spec, replace(RTX_3090, host_bytes=10**9), Preferences())
    assert fit.precision == "4bit" and not fit.offloads_activations
    reason = consequences(spec, fit, Preferences(), RTX_3090.traits)
    assert reason.endswith("16 bits would need 25.8 GB, or 22.7 GB and 3.1 GB of RAM")


def test_every_card_has_room_for_a_tree_of_chats_with_a_long_prefix(runs: Runs) -> None:
    """That includes the cards on which one chat just fits a pass without checkpointing."""
    spec = with_length(runs("Qwen3-4B"), 1100)
    for gib in range(12, 33):
        device = replace(card(gib), prefix_tokens=1000)
        fit = plan_fit(spec, device, Preferences())
        assert (fit.checkpointed_budget or fit.budget).num_trees(1800), gib
        assert leaves_spare(learner_bytes(spec, fit, device.traits), device.free_bytes)


def test_a_smaller_card_never_takes_a_higher_fit(runs: Runs) -> None:
    spec = runs("Llama-3.1-8B")
    steps = []
    for free_mb in [80_000, 24_000, *range(9000, 3000, -250)]:
        device = replace(card(8), free_bytes=free_mb * 10**6)
        fit = plan_fit(spec, device, Preferences())
        assert learner_bytes(spec, fit, device.traits) <= device.free_bytes
        savings = fit.gradient_checkpointing + (fit.precision == "4bit") + fit.offloads_activations
        steps.append(savings + fit.num_streamed_layers)
        if fit.num_streamed_layers:
            fewer = replace(fit.without_budgets(), num_streamed_layers=fit.num_streamed_layers - 1)
            assert not leaves_spare(learner_bytes(spec, fewer, device.traits), device.free_bytes)
    assert steps == sorted(steps) and {0, 1, 2, 3} < set(steps)


@pytest.mark.parametrize("ram_gb", exhaustive_but([0, 2, 4, 16], 0, 2))
def test_failures_lead_down_the_ladder_as_far_as_the_ram_allows(ram_gb: int, runs: Runs) -> None:
    spec = runs("Llama-3.1-8B")
    device = replace(card(12), host_bytes=ram_gb * 10**9)
    fits = [plan_fit(spec, device, Preferences(), failures) for failures in (0, 1, 2, 9)]
    sizes = [learner_bytes(spec, fit, device.traits) for fit in fits]
    assert sizes == sorted(sizes, reverse=True)
    assert max(offloaded_bytes(spec, fit, device.traits) for fit in fits) <= device.host_bytes
    assert bool(fits[-1].num_streamed_layers) == bool(ram_gb)


def test_each_restart_after_a_lack_of_vram_descends_one_rung(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = runs("Qwen3-8B")
    monkeypatch.setattr(fitting, "measure_device", lambda *_: RTX_3090)
    monkeypatch.setattr(fitting, "prepare_attention", lambda *_: RTX_3090.traits)

    def rung(num_failures: int, kills: tuple[int, ...] = ()) -> tuple[str, bool, bool]:
        start = Start("", "", "node", "cpu", 1, num_oom_kills=num_failures, system_kills=kills)
        fit = fitting.choose_fit(spec, start).fit
        return fit.precision, fit.offloads_activations, bool(fit.num_streamed_layers)

    assert [rung(num_failures) for num_failures in range(5)] == [
        ("bf16", False, False),
        ("bf16", True, False),
        ("4bit", False, False),
        ("4bit", True, False),
        ("4bit", True, True),
    ]
    assert rung(1, kills=(0,)) == rung(0), "a learner that is killed has tried no other size"
    assert rung(3, kills=(2,))[0] == "4bit", "a kill leads back to no fit that has failed"
    assert rung(2, kills=(0,)) == rung(1), "an earlier kill costs no rung"


def test_a_learner_streams_more_after_a_lack_of_vram_and_less_after_one_of_ram(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Qwen3-14B"), 2048)
    monkeypatch.setattr(fitting, "measure_device", lambda *_: card(8))
    monkeypatch.setattr(fitting, "prepare_attention", lambda *_: card(8).traits)

    def streamed(**history: Any) -> int:
        fit = fitting.choose_fit(spec, Start("", "", "node", "cpu", 1, **history)).fit
        assert learner_bytes(spec, fit, card(8).traits) <= card(8).free_bytes
        return fit.num_streamed_layers

    assert streamed(num_oom_kills=1, system_kills=(0,)) < streamed() < streamed(num_oom_kills=1)


def test_a_model_larger_than_the_card_is_admitted_if_the_ram_holds_the_rest(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Qwen3-14B"), 2048)
    install(card(8), monkeypatch)
    join(spec, card(8))
    assert check(spec) == [] and learner_fits(spec, card(8))
    with pytest.raises(UserError, match="raise --memory"):
        check(spec, limit_bytes=4 * 10**9)
    install(card(8), monkeypatch, 4 * 10**9)
    with pytest.raises(
        UserError, match=r"of memory with .* streamed from RAM, and 4\.0 GB are free"
    ):
        join(spec, card(8))


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"serve": True}, "--serve generates text"),
        ({"preferences": Preferences(precision="bf16")}, "the base is not held in 4 bits"),
        ({"preferences": Preferences(compiles=True)}, "--compile is on"),
        ({"preferences": Preferences(gradient_checkpointing=False)}, "--gradient-checkpointing"),
    ],
)
def test_a_node_that_cannot_use_its_ram_is_told_why(
    options: dict, reason: str, runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(card(8), monkeypatch)
    signed = runs("Qwen3-14B")
    with pytest.raises(UserError, match=f"RAM, because {reason}"):
        join(with_length(signed, 2048), card(8), **options)


def test_an_integrated_gpu_does_not_count_its_memory_twice(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Qwen3-14B"), 2048)
    integrated = replace(card(9), traits=replace(card(9).traits, shares_host_memory=True))
    install(integrated, monkeypatch)
    with pytest.raises(UserError, match="of memory with a 4-bit base, and"):
        join(spec, integrated)


def test_an_owner_without_fused_attention_signs_the_same_footprint(tmp_path: Path) -> None:
    FAMILIES["llama"].model(num_hidden_layers=1).save_pretrained(tmp_path)
    expected = run_of(tmp_path, 256).footprint.passes
    with sdpa_kernel(SDPBackend.MATH):
        assert run_of(tmp_path, 256).footprint.passes == expected


def test_a_t4_quantizes_rather_than_emulate_bf16(runs: Runs) -> None:
    after_overflow = Device(T4.free_bytes, traits=VOLTA.without_fp16())
    spec = with_length(runs("Qwen3-4B"), 1024)
    assert plan_fit(spec, after_overflow, Preferences()).precision == "4bit"


@pytest.mark.parametrize(
    ("name", "device", "least", "most"),
    [
        pytest.param("Qwen3-8B", card(8), 4096, 4096, id="8 B on 8 GB"),
        exhaustive("Qwen3-4B", card(12), 4096, 4096, id="RTX 3060"),
        exhaustive("Qwen3-4B", T4, 4096, 4096, id="T4"),
        exhaustive("Qwen3-4B", fusing(RADEON), 4096, 4096, id="Radeon that fuses"),
        exhaustive("Qwen3-4B", RADEON, 4096, 4096, id="Radeon"),
        pytest.param("Qwen3-4B", fusing(MAC), 4096, 4096, id="Mac that fuses"),
        pytest.param("Qwen3-4B", MAC, 2048, 3500, id="Mac"),
    ],
)
def test_the_chosen_length_is_admitted_and_planned_without_a_warning(
    name: str,
    device: Device,
    least: int,
    most: int,
    runs: Runs,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    install(device, monkeypatch)
    length = chosen_length(runs(name))
    assert least <= length <= most
    spec = with_length(runs(name), length)
    join(spec, device)
    assert check(spec) == [] and learner_fits(spec, device) and "WARNING" not in caplog.text


def test_a_card_that_lacks_only_kernels_is_warned_and_not_refused(
    runs: Runs, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spec = with_length(runs("Llama-3.1-8B"), 8000)
    install(RADEON, monkeypatch)
    join(spec, RADEON)
    [warning] = check(spec)
    advice = f"--max-length {chosen_length(spec)} "
    assert advice in warning and advice in caplog.text


def test_the_owner_s_precision_decides_the_length(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Llama-3.1-8B"), 8000)
    in_bf16 = Preferences(precision="bf16")
    install(card(18), monkeypatch)
    assert (
        chosen_length(spec, compute=ComputeOptions(preferences=in_bf16))
        < chosen_length(spec)
        == 8000
    )
    install(card(12), monkeypatch)
    with pytest.raises(UserError, match=r"let the node choose --precision.*--no-train") as refusal:
        chosen_length(spec, compute=ComputeOptions(preferences=in_bf16))
    assert "--max-length" not in str(refusal.value)
