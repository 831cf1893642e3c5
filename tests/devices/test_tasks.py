"""Each task trains, merges, evaluates and rolls out on the device as it does on the CPU."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch

from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.models.hardware.devices import AMPERE, VOLTA, DeviceTraits
from p2pdiloco.registry import TASK_DEFINITIONS
from p2pdiloco_daemon.workflows.doctor import comparisons, device_process, sample_runs
from p2pdiloco_daemon.workflows.doctor.comparisons import compare_training, take_steps, weights_of
from p2pdiloco_daemon.workflows.doctor.device_check import PARTS
from p2pdiloco_daemon.workflows.doctor.device_process import try_part
from p2pdiloco_daemon.workflows.doctor.finding import Level
from p2pdiloco_daemon.workflows.doctor.sample_runs import SampleRun

Sample = Callable[[str], SampleRun]


@pytest.mark.slow
def test_each_task_with_a_learner_has_a_part(sample: Sample) -> None:
    assert set(PARTS) == {*device_process.RUNS, *device_process.VARIANT_PARTS}
    tested = {sample(part).spec.task_name for part in device_process.RUNS if part != "speed"}
    assert tested == set(TASK_DEFINITIONS) - {"script"}


@pytest.mark.slow
@pytest.mark.parametrize("part", [each for each in device_process.RUNS if each != "speed"])
def test_a_part_agrees_with_the_cpu(part: str, device: str, tmp_path: Path) -> None:
    finding = try_part(part, device, tmp_path)
    if finding.level is Level.SKIPPED:
        pytest.skip(finding.text)
    assert finding.level is Level.OK, "\n".join(finding.lines())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "row", "precision"),
    [
        ("text", AMPERE, "bf16"),
        ("rollout", AMPERE, "bf16"),
        ("rl", VOLTA, "fp16"),
        *(
            pytest.param(*case, marks=pytest.mark.exhaustive)
            for case in [
                ("chat", VOLTA, "fp16"),
                ("dpo", AMPERE, "bf16"),
                ("pictures", VOLTA, "fp16"),
                ("rl", AMPERE, "bf16"),
                ("rollout", VOLTA, "fp16"),
                ("experts", AMPERE, "bf16"),
                ("resnet", AMPERE, "bf16"),
                ("vit", VOLTA, "fp16"),
                ("4bit", VOLTA, "4bit"),
            ]
        ),
    ],
)
@pytest.mark.usefixtures("ledger")
def test_a_part_agrees_in_a_card_s_precision(
    part: str, row: DeviceTraits, precision: str, tmp_path: Path
) -> None:
    with imitating(row):
        finding = try_part(part, DEVICE, tmp_path)
    if part == "4bit" and finding.level is Level.SKIPPED:
        pytest.skip(finding.text)
    assert finding.level is Level.OK, "\n".join(finding.lines())
    assert finding.text.startswith(precision)


@pytest.mark.usefixtures("ledger")
@pytest.mark.exhaustive
def test_in_float32_the_stand_in_differs_by_rounding_only(sample: Sample) -> None:
    assert max(compare_training(sample("chat"), DEVICE, "float32").values()) < 1e-3


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*overrid")
@pytest.mark.usefixtures("ledger")
def test_a_wrong_kernel_is_a_problem(tmp_path: Path) -> None:
    with torch.library._scoped_library("aten", "IMPL") as library:
        library.impl("silu_backward", lambda gradient, _: -gradient, "PrivateUse1")
        finding = try_part("text", DEVICE, tmp_path)
    assert finding.level is Level.PROBLEM
    assert "update may be at most 50 %" in finding.details


@pytest.mark.filterwarnings("ignore:.*overrid")
@pytest.mark.usefixtures("ledger")
def test_the_wider_limit_of_a_resnet_in_bf16_still_finds_a_wrong_kernel(tmp_path: Path) -> None:
    with imitating(AMPERE), torch.library._scoped_library("aten", "IMPL") as library:
        library.impl("threshold_backward", lambda gradient, *_: gradient.clone(), "PrivateUse1")
        finding = try_part("resnet", DEVICE, tmp_path)
    assert "update may be at most 70 %" in finding.details, finding.text


def test_adamw_and_muon_go_on_from_a_checkpoint(
    device: str, sample: Sample, tmp_path: Path
) -> None:
    first, second = (sample("text").trainer(device, "float32") for _ in range(2))
    first.step()
    first.save(tmp_path / "inner")
    second.load(tmp_path / "inner")
    for p, values in enumerate(weights_of(first)):
        second.overwrite_fragment(p, values)
    np.testing.assert_allclose(take_steps(second), take_steps(first), atol=1e-3)


@pytest.mark.slow
def test_speed_and_memory_are_measured(
    ledger: Ledger, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sample_runs, "LARGE", sample_runs.TINY)
    monkeypatch.setattr(comparisons, "BATCH_FACTORS", (1, 2))
    monkeypatch.setattr(comparisons, "SHORT_STEP_S", float("inf"))
    run = sample_runs.build(device_process.RUNS["speed"], tmp_path)
    small, large = comparisons.measure_speed(run, DEVICE)
    assert (small.batch_size, large.batch_size) == (4, 8)
    assert small.tokens_per_s > 0
    assert small.peak_bytes < large.peak_bytes == ledger.peak_bytes
    assert small.peak_bytes <= small.planned_bytes < large.planned_bytes
    for peak, level in ((small.peak_bytes, Level.OK), (10**9, Level.WARNING)):
        assert (
            device_process._speed_finding(DEVICE, [replace(small, peak_bytes=peak)]).level is level
        )


def test_the_peak_on_the_cpu_leaves_out_what_the_process_had_before(sample: Sample) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(comparisons, "BATCH_FACTORS", (1,))
        (speed,) = comparisons.measure_speed(sample("chat"), "cpu")
    assert speed.peak_bytes < psutil.Process().memory_info().rss / 4
