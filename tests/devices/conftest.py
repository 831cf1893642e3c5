"""The tests of this folder run on one device: the stand-in, or that of `--device`.

The stand-in cannot be removed from a process, so they run only if the folder or a file of it is
named. The Makefile does that in a second pytest command.
"""

import gc
import os
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

from benchmarks.harness import stand_in_device
from benchmarks.harness.stand_in_device import DEVICE, Ledger, imitating
from p2pdiloco.models.hardware.devices import MPS
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.training.learner.device import choose_device
from p2pdiloco_daemon.workflows.doctor.device_process import RUNS
from p2pdiloco_daemon.workflows.doctor.sample_runs import SampleRun, build

MEMORY_BYTES = 256 << 20


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--device", default=DEVICE, help="a real device, or auto")


@pytest.fixture(scope="session", autouse=True)
def device(pytestconfig: pytest.Config) -> Iterator[str]:
    """The stand-in has a Mac's row by default, which lacks float64 and fused attention."""
    quiet_libraries()
    if (wanted := pytestconfig.getoption("--device")) != DEVICE:
        if (chosen := choose_device(wanted)) == "cpu":
            pytest.exit("torch finds no GPU; `p2pdiloco doctor` says why", returncode=1)
        yield chosen
        return
    gc.freeze()  # so that collecting after each test is quick
    stand_in_device.install(memory_bytes=MEMORY_BYTES)
    with imitating(MPS):
        yield DEVICE


@pytest.fixture
def ledger(device: str) -> Iterator[Ledger]:
    if device != DEVICE:
        pytest.skip("only the stand-in counts its operations, and has limits that a test can set")
    gc.collect()  # frees the models of earlier tests
    yield stand_in_device.LEDGER
    stand_in_device.LEDGER.memory_bytes = MEMORY_BYTES


@pytest.fixture(scope="session")
def sample(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], SampleRun]:
    """Returns the run of one of the doctor's parts."""
    return cache(lambda part: build(RUNS[part], tmp_path_factory.mktemp(part)))


@pytest.fixture
def children_have_device(device: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if device == DEVICE:
        paths = [str(Path(__file__).parent / "site"), str(Path(__file__).parents[2])]
        monkeypatch.syspath_prepend(paths[0])
        monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths), prepend=os.pathsep)
