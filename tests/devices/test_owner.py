"""An owner checks, scores and samples on the GPU, and signs what it would on the CPU."""

import gc
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint
from transformers import PreTrainedModel

from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.learn import mixed_precision
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.hardware.accelerators import float_type
from p2pdiloco.models.hardware.devices import AMPERE, VOLTA, DeviceTraits
from p2pdiloco.models.memory.fit import Fit, Precision
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco_daemon.owner.preflight import assessment, model_placement, own_machine
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest, Hardware
from p2pdiloco_daemon.owner.preflight.summary import summary_rows
from p2pdiloco_daemon.owner.preflight.workloads import rl as checks
from p2pdiloco_daemon.owner.preflight.workloads.rl import require_decodable
from p2pdiloco_daemon.workflows.doctor import sample_runs
from p2pdiloco_daemon.workflows.export.checkpoint import describe_held_out
from p2pdiloco_daemon.workflows.export.generate import Sampler


@pytest.mark.slow
@pytest.mark.parametrize(
    "adapter",
    [AdapterSpec(), pytest.param(None, marks=pytest.mark.exhaustive)],
    ids=["lora", "whole"],
)
def test_the_device_changes_nothing_that_is_signed(
    adapter: AdapterSpec | None, device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = write_checkpoint(tmp_path / "base", tiny_model().to(torch.bfloat16))
    data = DataSpec(source="files", paths=(str(write_chats(tmp_path / "chats.jsonl")),))
    draft = with_defaults(fine_tuning("a", str(base), data, adapter, 128))
    request, checks = CheckRequest(draft=draft, directory=tmp_path / "first"), []
    for name in ("cpu", device):
        monkeypatch.setattr(model_placement, "choose_device", lambda _, name=name: name)
        checks.append(try_draft(request))
    assert [each.report.step.device for each in checks] == ["cpu", device]
    assert checks[0].genesis == checks[1].genesis

    task = open_task(
        draft.with_genesis(checks[0].genesis), RunFiles.in_directory(request.directory)
    )
    model = model_placement.load_to_evaluate(task, model_placement.place_for_evaluation(task.spec))
    assert model.device.type == torch.device(device).type
    expected = task.score(task.model()).nats_per_token
    assert task.score(model).nats_per_token == pytest.approx(expected, 1e-3)
    if adapter:
        assert Sampler(base, 3, seed=0, temperature=0).continue_text("How")


def test_an_rl_run_is_checked_on_a_device_without_float64(
    device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_placement, "choose_device", lambda _: device)
    draft = with_defaults(sample_runs.rl(tmp_path))
    checked = try_draft(CheckRequest(draft=draft, directory=tmp_path / "first"))
    assert checked.report.step.device == device


@pytest.mark.exhaustive
def test_a_step_that_only_lowers_the_loss_scale_fails_no_check(
    device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_placement, "choose_device", lambda _: device)
    monkeypatch.setattr(mixed_precision, "FIRST_LOSS_SCALE", 2.0**24)
    draft = with_defaults(sample_runs.chat(tmp_path))
    hardware = Hardware(precision="fp16")
    request = CheckRequest(draft=draft, base=tmp_path, directory=tmp_path / "a", hardware=hardware)
    assert try_draft(request).report.step.precision == "fp16"


def test_a_card_without_room_for_a_context_leaves_the_host(
    device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def free_bytes(name: str) -> int:
        if name != "cpu":
            raise RuntimeError("CUDA error: out of memory")
        return 10**9

    monkeypatch.setattr(model_placement, "choose_device", lambda _: device)
    monkeypatch.setattr(model_placement, "free_memory_bytes", free_bytes)
    assert model_placement.find_placement(
        ["bf16"], lambda _: 10**6
    ) == model_placement.ModelPlacement("cpu", "bf16")


@pytest.fixture
def large_on_card(ledger: Ledger, monkeypatch: pytest.MonkeyPatch) -> None:
    """The owner has the stand-in, and a tiny model counts as worth 16 bits."""
    monkeypatch.setattr(model_placement, "choose_device", lambda _: DEVICE)
    monkeypatch.setattr(mixed_precision, "BF16_MIN_PARAMETERS", 0)


@pytest.mark.parametrize(
    ("part", "row"), [("text", AMPERE), pytest.param("chat", VOLTA, marks=pytest.mark.exhaustive)]
)
@pytest.mark.usefixtures("large_on_card")
def test_check_times_the_fit_of_a_member(
    part: str, row: DeviceTraits, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fits: list[Fit] = []
    monkeypatch.setattr(
        own_machine, "plan_fit", lambda *args: fits.append(plan_fit(*args)) or fits[-1]
    )
    draft, first = with_defaults(getattr(sample_runs, part)(tmp_path)), tmp_path / "first"
    with imitating(row):
        checked = try_draft(CheckRequest(draft=draft, base=tmp_path, directory=first))
        member = sample_runs.SampleRun(draft.with_genesis(checked.genesis), first).trainer(DEVICE)
    assert replace(fits[0], budget=None) == replace(member.fit, budget=None)
    tokens = [fit.budget.num_tokens if fit.budget else 0 for fit in (fits[0], member.fit)]
    assert tokens[0] == pytest.approx(tokens[1], rel=0.01)  # it follows the free bytes
    assert checked.report.step.precision == row.precision


@pytest.mark.usefixtures("large_on_card")
def test_a_score_does_not_depend_on_the_card_s_precision(
    sample: Callable[[str], sample_runs.SampleRun],
) -> None:
    task = sample("chat").task()
    with imitating(AMPERE):
        score = task.score(
            model_placement.load_to_evaluate(task, model_placement.place_for_evaluation(task.spec))
        )
    assert score.nats_per_token == pytest.approx(task.score(task.model()).nats_per_token, 1e-6)


@pytest.mark.usefixtures("large_on_card")
def test_an_export_goes_without_a_score_if_a_learner_fills_the_card(
    sample: Callable[[str], sample_runs.SampleRun], ledger: Ledger
) -> None:
    run = sample("chat")
    assert "not measured" not in describe_held_out(run.task(), run.first_weights())
    gc.collect()
    ledger.memory_bytes = ledger.used_bytes
    assert "lacks the memory" in describe_held_out(run.task(), run.first_weights())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stored", "row"),
    [
        pytest.param(torch.bfloat16, VOLTA, id="bf16 on volta"),
        pytest.param(torch.float32, AMPERE, id="float32 on ampere", marks=pytest.mark.exhaustive),
    ],
)
@pytest.mark.usefixtures("large_on_card")
def test_check_decodes_in_the_precision_of_a_member(
    stored: torch.dtype, row: DeviceTraits, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def decode(model: PreTrainedModel, spec: RunSpec) -> None:
        require_decodable(model, spec)
        dtypes.update(each.dtype for each in model.parameters())

    dtypes: set[torch.dtype] = set()
    monkeypatch.setattr(checks, "require_decodable", decode)
    draft = with_defaults(sample_runs.rl(tmp_path))
    load_checkpoint(draft.model.checkpoint).to(stored).save_pretrained(draft.model.checkpoint)
    with imitating(row):
        try_draft(CheckRequest(draft=draft, directory=tmp_path / "first"))
    assert dtypes == {float_type(row.precision)}


@pytest.mark.usefixtures("large_on_card")
def test_an_owner_s_fallback_to_4_bits_is_not_what_members_need(
    sample: Callable[[str], sample_runs.SampleRun],
) -> None:
    spec = sample("rl").spec
    assert assessment._needs(spec, "4bit") == assessment._needs(spec, "bf16")


@pytest.fixture
def card_is_best(ledger: Ledger, monkeypatch: pytest.MonkeyPatch) -> None:
    """`auto` finds the stand-in, and a tiny model counts as worth 16 bits."""
    monkeypatch.setattr(
        model_placement, "choose_device", lambda name: DEVICE if name == "auto" else name
    )
    monkeypatch.setattr(mixed_precision, "BF16_MIN_PARAMETERS", 0)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["text", "chat", "vit"])
@pytest.mark.usefixtures("card_is_best")
def test_a_check_on_the_cpu_leaves_the_card_alone(
    part: str, ledger: Ledger, tmp_path: Path
) -> None:
    draft = with_defaults(getattr(sample_runs, part)(tmp_path))
    hardware = Hardware(device="cpu", precision="float32")
    request = CheckRequest(draft=draft, base=tmp_path, directory=tmp_path / "a", hardware=hardware)
    with ledger.recording() as events:
        checked = try_draft(request)
    assert not events.counts
    assert summary_rows(checked.report, draft)["device"] == "the CPU, in float32"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "precision"),
    [
        ("chat", "4bit"),
        ("text", "float32"),
        pytest.param("chat", "float32", marks=pytest.mark.exhaustive),
        pytest.param("chat", "fp16", marks=pytest.mark.exhaustive),
    ],
)
@pytest.mark.usefixtures("card_is_best")
def test_a_check_computes_in_the_owner_s_precision(
    part: str, precision: Precision, tmp_path: Path
) -> None:
    draft = with_defaults(getattr(sample_runs, part)(tmp_path))
    hardware = Hardware(precision=precision)
    request = CheckRequest(draft=draft, base=tmp_path, directory=tmp_path / "a", hardware=hardware)
    with imitating(AMPERE):
        step = try_draft(request).report.step
    assert (step.device, step.precision) == (DEVICE, precision)


@pytest.mark.usefixtures("card_is_best")
def test_a_score_on_the_cpu_leaves_the_card_alone(
    sample: Callable[[str], sample_runs.SampleRun], ledger: Ledger
) -> None:
    run = sample("chat")
    with ledger.recording() as events:
        assert "not measured" not in describe_held_out(run.task(), run.first_weights(), "cpu")
    assert not events.counts
