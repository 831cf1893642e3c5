"""Real nodes of an RL run learn together in any precision."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess, wait_until
from benchmarks.harness.small_run import SPEC
from tests.support.accusations import is_accusation

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(3600)]

RL_SPEC = f"""
{SPEC.replace("sequence_length = 32", "sequence_length = 64")}
inner_steps = 3
[rl]
num_groups = 6
group_size = 4
"""


def accusations(node: NodeProcess) -> list[str]:
    assert node.is_alive, node.words()
    return [line for line in node.words().splitlines() if is_accusation(line)]


def has_turns_of(node: NodeProcess, other: NodeProcess) -> bool:
    """Whether it has accepted turns of the other as the dispatcher."""
    assert not accusations(node)
    status, its = node.status(), other.status()
    workers = status["dispatching"]["workers"] if status and status["dispatching"] else []
    return any(its and each["peer"] == its["peer_id"] and each["turns"] for each in workers)


@pytest.mark.exhaustive
def test_bf16_and_float32_learn_together(tmp_path: Path) -> None:
    with ExitStack() as daemons:
        boot = BootstrapProcess(tmp_path, spec=RL_SPEC)
        daemons.callback(boot.end)
        half = NodeProcess(tmp_path / "half", boot.invite, options=["--precision", "bf16"])
        daemons.callback(half.end)
        whole = NodeProcess(tmp_path / "whole", boot.invite, options=["--precision", "float32"])
        daemons.callback(whole.end)
        wait_until("turns in bf16", lambda: has_turns_of(whole, half))
        wait_until("turns in float32", lambda: has_turns_of(half, whole))
        wait_until("both to learn", lambda: all(n.get()["reward_curve"] for n in (half, whole)))
        assert "in bfloat16" in half.words() and "in float32" in whole.words()
        assert not accusations(half) + accusations(whole)
        assert "probabilities that the workers report" not in half.words() + whole.words()
