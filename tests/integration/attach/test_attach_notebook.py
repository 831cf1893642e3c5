"""An owner works as in a notebook and leaves early; a member updates its weights by hand."""

import re
from pathlib import Path

import psutil
import pytest
import torch
from attached import attach, train_until
from safetensors.torch import load_file
from torch import nn

from benchmarks.harness.daemons import wait_until
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.exhaustive]


class Script:
    """It learns to output `target`, always from the same batches."""

    def __init__(self, **where: object) -> None:
        self.model, self.said, self.target = nn.Linear(4, 1), [], 0.0
        self.batches = torch.Generator().manual_seed(0)
        self.swarm = attach(self.model, None, say=self.said.append, **where)
        self.new_optimizer()

    def new_optimizer(self) -> None:
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.05)

    def backward(self) -> None:
        self.model.zero_grad()
        outputs = self.model(torch.randn(8, 4, generator=self.batches))
        (outputs - self.target).square().mean().backward()

    def step(self) -> None:
        self.backward()
        self.optimizer.step()

    def update(self) -> None:
        self.backward()
        for parameter in self.model.parameters():
            parameter.data.add_(parameter.grad, alpha=-0.05)

    def update_and_count(self) -> None:
        self.update()
        self.swarm.step()

    def was_told(self, words: str) -> bool:
        return any(words in line for line in self.said)

    def train_for_merges(self, step: object, num: int = 5) -> None:
        leader = self.swarm._membership.leader
        wanted = leader.num_merges + num
        train_until("merges", lambda: leader.num_merges >= wanted, step)


def test_the_owner_gets_what_a_member_learns_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setattr("sys.ps1", "In : ", raising=False)  # as IPython does
    earlier = Script(start="run.toml")
    earlier.train_for_merges(earlier.step)
    owner = Script(start="run.toml")  # the cell again
    assert not earlier.swarm.is_attached and owner.was_told("resuming the run in")

    member = Script(invite=owner.swarm.invite, directory="member")
    with owner.swarm, member.swarm:
        train_until("a word", lambda: member.was_told("call step()"), member.update)
        both = owner.step, member.update_and_count
        are_told = lambda: owner.was_told("same batches") and member.was_told("same batches")  # noqa: E731
        train_until("a word on the batches", are_told, *both)
        owner.new_optimizer()
        owner.train_for_merges(owner.step)
        member.train_for_merges(member.update_and_count)

        owner.swarm.close()
        bootstrap_peer = psutil.Process(int(re.search(r"`kill (\d+)`", owner.said[-1])[1]))
        member.target = 3.0
        member.train_for_merges(member.update_and_count, 20)
    wait_until("the bootstrap peer to leave", lambda: not bootstrap_peer.is_running())
    assert main(["export", "model"]) == 0
    assert load_file("model/model.safetensors")["bias"].item() == pytest.approx(3, abs=0.2)
