"""A base in 4 bits takes little of a device, and learns the same wherever its parts are."""

from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.models.hardware.devices import AMPERE, MPS, DeviceTraits
from p2pdiloco.models.memory.fit import Fit, frozen_bytes, host_embedding_bytes
from p2pdiloco_daemon.workflows.doctor import sample_runs
from p2pdiloco_daemon.workflows.doctor.sample_runs import TINY, SampleRun

WIDE = {**TINY, "vocab_size": 4096}


@pytest.fixture(scope="module")
def run_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[bool], SampleRun]:
    def build(is_tied: bool) -> SampleRun:
        def write(folder: Path) -> sample_runs.RunSpec:
            return sample_runs.chat(folder, WIDE | {"tie_word_embeddings": is_tied})

        return sample_runs.build(write, tmp_path_factory.mktemp("wide"))

    return build


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "is_tied", "num_tables"),
    [
        (AMPERE, False, 1),
        pytest.param(AMPERE, True, 1, marks=pytest.mark.exhaustive),
        pytest.param(MPS, False, 2, marks=pytest.mark.exhaustive),
    ],
)
def test_the_device_holds_what_was_planned_with_its_tables_in_16_bits(
    row: DeviceTraits,
    is_tied: bool,
    num_tables: int,
    run_of: Callable[[bool], SampleRun],
    ledger: Ledger,
) -> None:
    run, fit = run_of(is_tied), Fit("4bit", 4)
    task, before = run.task(), ledger.used_bytes
    assert run.spec.genesis
    with imitating(row):
        trainer = task.trainer(task.model("4bit", DEVICE), "a", DEVICE, fit)
        held = ledger.used_bytes - before - 4 * run.spec.genesis.num_parameters
        tables = [
            each
            for each in trainer.model.parameters()
            if each.shape[0] == 4096 and each.is_floating_point()
        ]
        assert [each.dtype for each in tables] == [torch.bfloat16] * num_tables
        loss = trainer.step().loss
    planned = frozen_bytes(run.spec, "4bit", row) - host_embedding_bytes(run.spec, "4bit", row)
    assert held == pytest.approx(planned, rel=0.05)
    on_cpu = task.trainer(task.model("4bit"), "a", "cpu", fit)
    assert loss == pytest.approx(on_cpu.step().loss, rel=0.01)
