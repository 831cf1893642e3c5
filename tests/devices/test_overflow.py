"""A model that overflows fp16 is trained without it, on a card that would choose fp16."""

import asyncio
import math
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import learner_stage
import pytest
import torch
from safetensors.torch import load_file, save_file

from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.errors import NotFiniteError, UserError
from p2pdiloco.learn import mixed_precision
from p2pdiloco.models.hardware.accelerators import avoid_fp16, traits_of
from p2pdiloco.models.hardware.devices import AMPERE, VOLTA
from p2pdiloco.models.memory.fit import (
    Precision,
    Preferences,
    frozen_bytes,
    host_embedding_bytes,
    learner_bytes,
)
from p2pdiloco.models.probes import overflows_fp16
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight import model_placement
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest, Hardware
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.learner.fitting import choose_fit
from p2pdiloco_daemon.training.learner.messages import Fitted, Start, StepsDone
from p2pdiloco_daemon.training.learner.supervision.learner import Died, LearnerOptions
from p2pdiloco_daemon.training.rl.worker import process as worker
from p2pdiloco_daemon.workflows.doctor import sample_runs
from p2pdiloco_daemon.workflows.doctor.sample_runs import TINY, SampleRun

GEMMA = {**TINY, "model_type": "gemma3_text", "head_dim": 16, "vocab_size": 4096}


def gemma(folder: Path, norm_weight: float = 40_000.0) -> RunSpec:
    """LoRA on a Gemma 3 whose weights fit fp16, but whose residual stream does not."""
    draft = sample_runs.chat(folder, GEMMA)
    weights = load_file(path := Path(draft.model.checkpoint) / "model.safetensors")
    weights["model.layers.0.post_feedforward_layernorm.weight"].fill_(norm_weight)
    save_file({name: each.clone() for name, each in weights.items()}, path, {"format": "pt"})
    return draft


def check(draft: RunSpec, folder: Path, precision: Precision | None = None) -> Report:
    hardware, directory = Hardware(precision=precision), folder / "run"
    request = CheckRequest(
        draft=with_defaults(draft), base=folder, directory=directory, hardware=hardware
    )
    return try_draft(request).report


@pytest.fixture(autouse=True)
def t4(ledger: Ledger, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(model_placement, "choose_device", lambda _: DEVICE)
    monkeypatch.setattr(mixed_precision, "BF16_MIN_PARAMETERS", 0)
    with imitating(VOLTA):
        yield
    avoid_fp16(False)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> SampleRun:
    return sample_runs.build(gemma, tmp_path_factory.mktemp("gemma"))


@pytest.mark.exhaustive
def test_the_model_is_finite_in_bf16(tmp_path: Path) -> None:
    with imitating(AMPERE):
        report = check(gemma(tmp_path), tmp_path)
    assert report.step.precision == "bf16" and "fp16" not in "".join(report.warnings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_adapter", "wanted", "expected"),
    [
        (True, None, "float32"),
        pytest.param(True, "4bit", "4bit", marks=pytest.mark.exhaustive),
        pytest.param(False, None, "float32", marks=pytest.mark.exhaustive),
    ],
)
def test_the_check_does_without_fp16_and_says_so(
    has_adapter: bool, wanted: Precision | None, expected: Precision, tmp_path: Path
) -> None:
    draft = gemma(tmp_path)
    if not has_adapter:  # It is probed on the CPU, so only its step overflows.
        draft = draft.model_copy(update={"adapter": None})
    report = check(draft, tmp_path, wanted)
    assert report.step.precision == expected and math.isfinite(report.step.loss)
    assert sum("overflows fp16" in warning for warning in report.warnings) == 1


def test_an_owner_who_insists_on_fp16_is_told_to_leave_it(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="--precision auto"):
        check(gemma(tmp_path), tmp_path, "fp16")


@pytest.mark.slow
def test_damaged_weights_are_not_taken_for_an_overflow(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="damaged"):
        check(gemma(tmp_path, math.nan), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("wanted", [pytest.param(None, marks=pytest.mark.exhaustive), "4bit"])
def test_a_learner_finds_the_overflow_by_its_probe_and_by_its_steps(
    wanted: Precision | None, run: SampleRun
) -> None:
    trainer = run.trainer(DEVICE, wanted)
    assert overflows_fp16(trainer.model, trainer.fit.precision)
    with pytest.raises(NotFiniteError):
        for _ in range(mixed_precision.OVERFLOWS_MAX):
            trainer.step()


def test_the_next_learner_keeps_the_4_bits_and_its_memory_plan(
    run: SampleRun, ledger: Ledger
) -> None:
    wanted = Preferences(precision="4bit").model_dump_json()
    fit, why, _ = choose_fit(run.spec, Start("", "", "a", DEVICE, 1, wanted, avoids_fp16=True))
    assert fit.precision == "4bit" and "overflows fp16" in why
    task, traits, before = run.task(), traits_of(DEVICE), ledger.used_bytes
    trainer = task.trainer(task.model("4bit", DEVICE), "a", DEVICE, fit)
    held = ledger.used_bytes - before - 4 * run.spec.genesis.num_parameters
    planned = frozen_bytes(run.spec, "4bit", traits) - host_embedding_bytes(
        run.spec, "4bit", traits
    )
    assert held == pytest.approx(planned, rel=0.05)
    ledger.peak_bytes = ledger.used_bytes
    loss = trainer.step().loss
    assert ledger.peak_bytes - before <= learner_bytes(run.spec, fit, traits)
    on_cpu = task.trainer(task.model("4bit"), "a", "cpu", fit)
    assert loss == pytest.approx(on_cpu.step().loss, rel=1e-3)


def test_a_score_of_a_4_bit_base_is_finite(run: SampleRun) -> None:
    task = run.task()
    model = model_placement.load_to_evaluate(task, model_placement.ModelPlacement(DEVICE, "4bit"))
    assert math.isfinite(task.evaluate_part(model, 0.1).nats_per_token)


def test_a_rollout_worker_with_its_own_base_does_without_fp16(
    run: SampleRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "keep_kernels_in", lambda _: None)
    start = SimpleNamespace(device=DEVICE, preferences="{}", directory="", threads=1)
    notes: list[object] = []
    resources = worker.own_resources(start, run.task(), SimpleNamespace(post=notes.append))
    policy = resources.new_policy(resources.plan("torch").precision)
    assert policy.dtype == torch.float32 and "overflows fp16" in str(notes)


@pytest.mark.exhaustive
@pytest.mark.loopback
@pytest.mark.usefixtures("children_have_device")
def test_a_real_learner_restarts_once_and_trains_in_4_bits(
    run: SampleRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_the_card(**options: object) -> LearnerOptions:
        compute = ComputeOptions(device=DEVICE, preferences=Preferences(precision="4bit"))
        return LearnerOptions(**options | {"compute": compute})

    async def main() -> None:
        async with learner_stage.open_stage(run.directory, run.spec, is_forked=False) as stage:
            assert "restarts without it" in (await stage.next(Died)).reason
            fitted = await stage.next(Fitted)
            assert fitted.precision == "4bit" and "overflows fp16" in fitted.reason
            stage.install_all(version=0)
            assert (await stage.next(StepsDone)).tokens

    monkeypatch.setattr(learner_stage, "LearnerOptions", on_the_card)
    monkeypatch.setenv("STAND_IN_ROW", "VOLTA")
    asyncio.run(main())
