"""An owner checks, scores and samples on the GPU, and signs what it would on the CPU."""

from pathlib import Path

import pytest
import torch
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from p2pdiloco.learn import mixed_precision
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.doctor import sample_runs
from p2pdiloco_daemon.export.generate import Sampler
from p2pdiloco_daemon.preflight import room, trial
from p2pdiloco_daemon.preflight.launch import TrialRequest
from p2pdiloco_daemon.preflight.trial import try_draft


@pytest.mark.parametrize("adapter", [AdapterSpec(), None], ids=["lora", "whole"])
def test_the_device_changes_nothing_that_is_signed(
    adapter: AdapterSpec | None, device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = write_checkpoint(tmp_path / "base", tiny_model().to(torch.bfloat16))
    data = DataSpec(source="files", paths=(str(write_chats(tmp_path / "chats.jsonl")),))
    draft = with_defaults(fine_tuning("a", str(base), data, adapter, 128))
    request, checks = TrialRequest(draft=draft, directory=tmp_path / "first"), []
    for name in ("cpu", device):
        monkeypatch.setattr(room, "choose_device", lambda _, name=name: name)
        checks.append(try_draft(request))
    assert [each.report.step.device for each in checks] == ["cpu", device]
    assert checks[0].genesis == checks[1].genesis

    task = open_task(
        draft.with_genesis(checks[0].genesis), RunFiles.in_directory(request.directory)
    )
    model = room.load_to_score(task, room.room_to_score(task.spec))
    assert model.device.type == torch.device(device).type
    expected = task.score(task.model()).nats_per_token
    assert task.score(model).nats_per_token == pytest.approx(expected, 1e-3)
    if adapter:
        assert Sampler(base, 3, seed=0, temperature=0).continue_text("How")


def test_an_rl_run_is_checked_on_a_device_without_float64(
    device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room, "choose_device", lambda _: device)
    draft = with_defaults(sample_runs.rl(tmp_path))
    checked = try_draft(TrialRequest(draft=draft, directory=tmp_path / "first"))
    assert checked.report.step.device == device


def test_a_step_that_only_lowers_the_loss_scale_fails_no_check(
    device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(room, "choose_device", lambda _: device)
    monkeypatch.setattr(mixed_precision, "FIRST_LOSS_SCALE", 2.0**24)
    monkeypatch.setattr(trial, "load_model", lambda task, _: (task.model("fp16", device), "fp16"))
    draft = with_defaults(sample_runs.chat(tmp_path))
    request = TrialRequest(draft=draft, base=tmp_path, directory=tmp_path / "first")
    assert try_draft(request).report.step.precision == "fp16"


def test_a_card_without_room_for_a_context_leaves_the_host(
    device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def free_bytes(name: str) -> int:
        if name != "cpu":
            raise RuntimeError("CUDA error: out of memory")
        return 10**9

    monkeypatch.setattr(room, "choose_device", lambda _: device)
    monkeypatch.setattr(room, "free_memory_bytes", free_bytes)
    assert room.find_room(["bf16"], lambda _: 10**6) == room.Room("cpu", "bf16")
