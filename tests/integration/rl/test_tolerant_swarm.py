"""Real nodes of a new rl run believe each other in any precision, and ban one that cheats."""

import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess, wait_until
from benchmarks.harness.launchers import Executed
from benchmarks.harness.small_run import SPEC
from p2pdiloco.display import short_id
from p2pdiloco.tasks.rl.checks import Reason
from tests.support.accusations import is_accusation

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(3600)]

RL_SPEC = f"""
{SPEC.replace("sequence_length = 32", "sequence_length = 64")}
inner_steps = 3
[rl]
num_groups = 6
group_size = 4
replayed_share = 1.0
"""
CHEAT = Executed((sys.executable, "-m", "benchmarks.harness.rl.cheat"))


def accusations(node: NodeProcess) -> list[str]:
    assert node.is_alive, node.words()
    return [line for line in node.words().splitlines() if is_accusation(line)]


def has_replayed(node: NodeProcess, other: NodeProcess) -> bool:
    """Whether it has accepted turns of the other as the dispatcher."""
    assert not accusations(node)
    status, its = node.status(), other.status()
    workers = status["dispatching"]["workers"] if status and status["dispatching"] else []
    return any(its and each["peer"] == its["peer_id"] and each["turns"] for each in workers)


@pytest.mark.exhaustive
def test_bf16_and_float32_learn_together_and_a_cheat_is_banned(tmp_path: Path) -> None:
    with ExitStack() as daemons:
        boot = BootstrapProcess(tmp_path, spec=RL_SPEC)
        daemons.callback(boot.end)
        half = NodeProcess(tmp_path / "half", boot.invite, options=["--precision", "bf16"])
        daemons.callback(half.end)
        whole = NodeProcess(tmp_path / "whole", boot.invite, options=["--precision", "float32"])
        daemons.callback(whole.end)
        wait_until("bf16 to be believed", lambda: has_replayed(whole, half))
        wait_until("bf16 to verify", lambda: has_replayed(half, whole))
        wait_until("both to learn", lambda: all(n.get()["reward_curve"] for n in (half, whole)))
        assert "in bfloat16" in half.words() and "in float32" in whole.words()
        assert not accusations(half) + accusations(whole)

        cheat = NodeProcess(tmp_path / "cheat", boot.invite, launcher=CHEAT)
        daemons.callback(cheat.end)
        said = wait_until("a ban", lambda: accusations(half) + accusations(whole))
        assert short_id(cheat.get()["peer_id"]) in said[0]
        assert Reason.BEYOND_ROUNDING.value in said[0] or Reason.FAR_OFF.value in said[0]
