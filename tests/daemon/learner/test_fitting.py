"""A learner on a Mac runs out of memory before the Mac swaps."""

import pytest
import torch

from benchmarks.harness.unsigned_run import made_up_spec
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.learner import fitting
from p2pdiloco_daemon.learner.messages import UNLIMITED, Start

GB = 10**9
SPEC = made_up_spec(RunSpec(name="run"))


@pytest.mark.parametrize(("budget", "limit_gb"), [(UNLIMITED, 9), (4 * GB, 4), (0, 0.52)])
def test_a_mac_is_held_to_its_free_memory_and_the_limit_but_gets_its_plan(
    monkeypatch: pytest.MonkeyPatch, budget: int, limit_gb: float
) -> None:
    fractions: list[float] = []
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 12 * GB)
    monkeypatch.setattr(torch._C, "_mps_setMemoryFraction", fractions.append, raising=False)
    monkeypatch.setattr(fitting, "free_memory_bytes", lambda device: 9 * GB)
    monkeypatch.setattr(fitting, "total_host_bytes", lambda: 16 * GB)
    fitting.choose_fit(SPEC, Start("", "", "node", "mps", 1, 1, budget_bytes=budget))
    assert fractions == [pytest.approx(limit_gb / 12, rel=0.01)]
