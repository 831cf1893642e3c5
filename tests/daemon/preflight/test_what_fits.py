"""The check, admission and the learner agree on what real cards can train.

The models have their real shapes, and their memory is measured as an owner would. Only what the
driver and the attention probe would report is made up.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from benchmarks.devices.vram import card, write_zeros
from benchmarks.harness.planned_step import run_of
from p2pdiloco.errors import UserError
from p2pdiloco.models.capacity import with_length
from p2pdiloco.models.devices import MPS, RDNA3, VOLTA
from p2pdiloco.models.fit import Device, Preferences, learner_bytes, plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.limits import resources
from p2pdiloco_daemon.limits.estimates import DAEMON_FIXED_BYTES
from p2pdiloco_daemon.limits.options import NodeOptions
from p2pdiloco_daemon.preflight import own_machine, room
from p2pdiloco_daemon.preflight.launch import Hardware, OwnNode
from p2pdiloco_daemon.preflight.machines import CARDS_GIB, gpus_that_join, who_can_join
from p2pdiloco_daemon.preflight.own_machine import OwnMachine, TooLong

QWEN = {"model_type": "qwen3", "num_hidden_layers": 36, "vocab_size": 151_936, "head_dim": 128}
MODELS = {
    "Llama-3.1-8B": {},
    "Qwen3-8B": QWEN | {"intermediate_size": 12_288},
    "Qwen3-4B": QWEN
    | {"hidden_size": 2560, "intermediate_size": 9728, "tie_word_embeddings": True},
}
"""Where each config differs from that of Llama 3.1 8B."""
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


def install(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask_child(function: object, *_: object, **__: object) -> object:
        return device.free_bytes if function is resources.FREE_GPU_BYTES else device.traits

    host_bytes = device.free_bytes if device.traits.shares_host_memory else 12 * 10**9
    monkeypatch.setattr(resources, "call_in_child", ask_child)
    monkeypatch.setattr(resources, "free_host_bytes", lambda: host_bytes - DAEMON_FIXED_BYTES)
    monkeypatch.setattr(resources, "reclaimable_bytes", lambda: 0)
    monkeypatch.setattr(resources, "free_disk_bytes", lambda _: 10**12)
    monkeypatch.setattr(room, "choose_device", lambda _: device.traits.kind)
    monkeypatch.setattr(room, "free_memory_bytes", lambda _: device.free_bytes)
    monkeypatch.setattr(own_machine, "learner_traits", lambda _: device.traits)


def join(spec: RunSpec, device: Device) -> None:
    options = NodeOptions(directory=Path(), listen=("127.0.0.1", 0), device=device.traits.kind)
    asyncio.run(resources.require_resources_to_join(spec, options))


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


@pytest.mark.parametrize("gib", CARDS_GIB)
@pytest.mark.parametrize("length", [500, 3400, 8000])
def test_8_b_fits_every_card_except_long_chats_on_8_gb(
    gib: int, length: int, runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = with_length(runs("Llama-3.1-8B"), length)
    device = card(gib)
    install(device, monkeypatch)
    listed = who_can_join(spec, 0)[CARDS_GIB.index(gib)]
    fits = gib > 8 or length < 8000
    assert learner_fits(spec, device) == bool(listed.precision) == fits
    if not fits:
        shorter = chosen_length(spec)
        assert 2500 < shorter == listed.length_max < 3400
        with pytest.raises(UserError, match=f"--max-length {shorter} "):
            check(spec)
        with pytest.raises(UserError, match=f"--max-length {shorter} "):
            join(spec, device)
        assert (
            gpus_that_join(who_can_join(spec, 0))
            == f"GPUs of 12 GB or more can join; 8 GB would need --max-length {shorter}"
        )
        spec = with_length(spec, shorter)
        install(replace(device, free_bytes=device.free_bytes - 200_000_000), monkeypatch)
    assert check(spec) == []
    join(spec, device)


@pytest.mark.parametrize(
    ("name", "device", "least", "most"),
    [
        pytest.param("Qwen3-8B", card(8), 2048, 3500, id="8 B on 8 GB"),
        pytest.param("Qwen3-4B", card(12), 4096, 4096, id="RTX 3060"),
        pytest.param("Qwen3-4B", T4, 4096, 4096, id="T4"),
        pytest.param("Qwen3-4B", fusing(RADEON), 4096, 4096, id="Radeon that fuses"),
        pytest.param("Qwen3-4B", RADEON, 2048, 4000, id="Radeon"),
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
    install(card(20), monkeypatch)
    assert chosen_length(spec, preferences=in_bf16) < chosen_length(spec) == 8000
    install(card(12), monkeypatch)
    with pytest.raises(UserError, match=r"let the node choose --precision.*--no-train") as refusal:
        chosen_length(spec, preferences=in_bf16)
    assert "--max-length" not in str(refusal.value)
