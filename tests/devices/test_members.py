"""Real nodes and scripts on the device take part in a run."""

from pathlib import Path

import pytest
import torch
from attached import attach, running, tokens_merged, train_until
from torch import nn

import p2pdiloco
from benchmarks.harness.daemons import wait_until
from benchmarks.harness.small_run import SPEC
from benchmarks.harness.swarm import Swarm, settle_on_one_lineage

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.usefixtures("children_have_device"),
]


@pytest.mark.exhaustive
def test_a_node_on_the_device_merges_with_one_on_the_cpu(device: str, tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        nodes = [swarm.join("card", "--device", device), swarm.join("cpu", "--device", "cpu")]
        swarm.wait_until_together()
        before = [tokens_merged(node) for node in nodes]
        swarm.wait_for_merges(2)
        wait_until(
            "the tokens of both in merges",
            lambda: all(tokens_merged(n) > old for n, old in zip(nodes, before, strict=True)),
        )
        settle_on_one_lineage(nodes)
        learner = nodes[0].get()["learner"]
    assert (learner["device"], learner["restarts"]) == (device, 0)
    assert learner["loss"] < 5.5, "chance is ln 256"


RL_SPEC = f"""
{SPEC.replace("sequence_length = 32", "sequence_length = 64")}
inner_steps = 3
[rl]
num_groups = 3
group_size = 4
"""


@pytest.mark.exhaustive
def test_a_node_generates_and_learns_on_the_device(device: str, tmp_path: Path) -> None:
    with Swarm(tmp_path, RL_SPEC) as swarm:
        node = swarm.join("card", "--device", device, "--precision", "bf16")
        swarm.wait_for_merges(2)
        status = node.get()
    assert f"the rollout worker generates on {device}, in bfloat16" in node.words()
    assert status["learner"]["fit"]["precision"] == "bf16"
    assert (status["learner"]["restarts"], status["rollouts"]["restarts"]) == (0, 0)


def test_a_script_on_the_device_gets_the_weights_and_merges(device: str, tmp_path: Path) -> None:
    def new_model(seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Embedding(16, 8), nn.BatchNorm1d(8), nn.Linear(8, 16))

    def step() -> None:
        loss = nn.functional.cross_entropy(model(tokens), tokens.roll(1))
        loss.backward()
        swarm.report(loss=loss)
        optimizer.step()
        optimizer.zero_grad()

    p2pdiloco.new_run(new_model(0).to(device), tmp_path / "run.toml")
    model, tokens = new_model(1).to(device), torch.arange(16, device=device)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    with running(tmp_path) as run:
        node = run.node("node")
        swarm = attach(model, optimizer, directory=node.directory)
        try:
            wanted = new_model(0).state_dict()
            torch.testing.assert_close(model.state_dict(), wanted, check_device=False)
            train_until("merges", lambda: min(node.versions() or [0]) >= 2, step)
        finally:
            swarm.close(linger=False)
        assert tokens_merged(node)
    assert model(tokens).argmax(1).tolist() == tokens.roll(1).tolist()
