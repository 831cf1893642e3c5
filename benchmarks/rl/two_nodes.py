"""Trains a run that has code of its own on one or two real daemons, and times them."""

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from statistics import fmean

import psutil

from benchmarks.harness.launchers import Launcher
from benchmarks.harness.swarm import Swarm

NODES = ("node-1", "node-2")
POLL_S = 1.0
STEP_TIMEOUT_S = 600.0

Shares = dict[int, dict[str, float]]
"""The mean reward of each node's share, by step."""
type Goal = Callable[[list[float]], bool]
"""Says from the steps' mean rewards whether the training may end early."""


@dataclass(frozen=True)
class Trained:
    rewards: list[float]
    """The mean of each step."""
    cpu_s: dict[int, float]
    """The core-seconds that had been spent after so many steps."""
    wall_s: dict[int, float]
    """The monotonic time at those moments."""

    @property
    def step_cpu_s(self) -> float:
        """The mean from the end of the first step to the end of the last."""
        first, last = min(self.cpu_s), max(self.cpu_s)
        return (self.cpu_s[last] - self.cpu_s[first]) / (last - first)


def train(swarm: Swarm, num_steps: int, launchers: Sequence[Launcher], goal: Goal) -> Trained:
    """Lets a node join with each launcher, and leave after these steps. Fails if one is blamed."""
    spec = swarm.first.spec
    assert spec.code_digest
    for name, launcher in zip(NODES, launchers, strict=False):
        swarm.join(name, "--allow-code", spec.code_digest, "--threads=1", launcher=launcher)
    shares, cpu_s, wall_s = _watch(swarm, num_steps, goal)
    swarm.leave()
    return Trained(_mean_rewards(shares), cpu_s, wall_s)


def _watch(
    swarm: Swarm, num_steps: int, goal: Goal
) -> tuple[Shares, dict[int, float], dict[int, float]]:
    """Returns the rewards, and the CPU and wall time at which each version appeared."""
    started = time.monotonic()
    version = 0
    shares: Shares = defaultdict(dict)
    cpu_s: dict[int, float] = {}
    wall_s: dict[int, float] = {}
    while version < num_steps and not goal(_mean_rewards(shares)[:version]):
        time.sleep(POLL_S)
        now_s = time.monotonic() - started
        assert now_s < num_steps * STEP_TIMEOUT_S, f"not within {STEP_TIMEOUT_S:.0f} s a step"
        for node in swarm.nodes.values():
            assert node.is_alive, node.words()
            if status := node.status():
                said = "\n".join(event["text"] for event in status["events"])
                assert "malformed" not in said, node.words()
                for step, reward in status["reward_curve"]:
                    shares[step][node.name] = reward
                version = max([version, *(each["version"] for each in status["fragments"])])
        if version and version not in cpu_s:
            cpu_s[version] = _total_cpu_s()
            wall_s[version] = time.monotonic()
            rewards = list(shares.get(version - 1, {}).values())
            print(f"version {version}, {cpu_s[version]:.0f} core-seconds, {rewards}", flush=True)
    return shares, cpu_s, wall_s


def _mean_rewards(shares: Shares) -> list[float]:
    return [fmean(shares[step].values()) for step in sorted(shares)]


def _total_cpu_s() -> float:
    total_s = 0.0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s
