"""The tests of this folder need torch's CUDA build on the null GPU; `make test-cuda` runs them.

pytest's own process has an RTX 4060. The commands that a test starts have the card that it names.
"""

import gc
import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from p2pdiloco_daemon.system.libraries import quiet_libraries
from tests.cuda.homes import Homes


@pytest.fixture(scope="session", autouse=True)
def _null_gpu() -> None:
    if not os.environ.get("NULL_GPU_VALUES"):
        pytest.exit("these tests need the null GPU; run `make test-cuda`", returncode=1)
    quiet_libraries()


@pytest.fixture(autouse=True)
def _empty_card() -> Iterator[None]:
    """Frees what a test has left on the card, and lifts any cap that it has set."""
    yield
    gc.collect()
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(1.0)


@pytest.fixture
def homes(tmp_path: Path) -> Iterator[Homes]:
    with ExitStack() as stack:
        yield Homes(tmp_path, stack)
