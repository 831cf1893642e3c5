"""Real members adapt a checkpoint that only the run's owner ever had."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from command_lines import run_command
from safetensors.torch import load_file
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess
from benchmarks.harness.swarm import Swarm, settle_on_one_lineage
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.cli.status import summary

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]


def run(*arguments: str | Path) -> None:
    assert run_command(list(map(str, arguments))) == 0


@pytest.fixture
def swarm(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Swarm]:
    """Runs `new` and `bootstrap`, and then deletes the owner's checkpoint and data."""
    owner = tmp_path / "owner"
    model = write_checkpoint(owner / "model")
    # A member evaluates once that takes a small share of its training time, so few chats are quick.
    chats = write_chats(owner / "chats.jsonl", count=8)
    flags = ["--adapter", "lora", *getattr(request, "param", ())]
    flags += ["--end-tokens", "1000M"]  # a few epochs would be over before the second join
    run("new", tmp_path / "run.toml", "--model", model, "--data", chats, *flags)
    with Swarm(tmp_path, spec=None, evaluates=True) as running:
        shutil.rmtree(owner)
        yield running


def stepped(node: NodeProcess) -> NodeProcess:
    status = node.until("a step", lambda s: s["loss_curve"] or s["learner"]["restarts"])
    assert not status["learner"]["restarts"], node.words()
    return node


@pytest.mark.essential
def test_members_with_the_invite_alone_merge_and_export(swarm: Swarm) -> None:
    assert swarm.first.spec.rounds.autoscales
    before = tiny_model().state_dict()
    anna = stepped(swarm.join("anna"))
    shutil.rmtree(RunFiles.in_directory(swarm.first.directory).base)  # now only anna has it
    bert = stepped(swarm.join("bert", "--micro-batch", "2", "--gradient-checkpointing", "on"))
    bert.until("a merge of both", lambda s: any(len(r["contributors"]) == 2 for r in s["rounds"]))
    evaluated = anna.until("an evaluation", lambda s: s["held_out_per_token_curve"])
    assert all(step for step, _ in evaluated["held_out_per_token_curve"]), "it trains first"
    settle_on_one_lineage([anna, bert])
    told = "\n".join(summary(bert.get()))
    assert "micro-batches of 2, gradient checkpointing on" in told and "from peers" in told
    run("export", swarm.root / "out", "--from", bert.directory)
    after = load_file(swarm.root / "out" / "model.safetensors")
    changed = {name for name in before if not torch.equal(before[name], after[name])}
    assert changed and all("_proj" in name for name in changed)


@pytest.mark.exhaustive
@pytest.mark.parametrize("swarm", [["--own-data"]], ids=["own-data"], indirect=True)
def test_own_data_is_remembered_and_tokenized_again_only_when_it_changes(swarm: Swarm) -> None:
    chats = write_chats(swarm.root / "private.jsonl")
    node = stepped(swarm.join("anna", "--data", str(chats)))
    assert "private.jsonl" in node.get()["files"]["data_notes"][0]
    node.kill()
    node = stepped(swarm.rejoin("anna"))
    assert "not tokenized again" in node.get()["files"]["data_notes"][-1]
    node.leave()
    (refused := swarm.root / "empty.txt").touch()
    assert swarm.rejoin("anna", "--data", str(refused)).process.wait(PATIENCE_S) == 2
    chats.write_text("".join(chats.read_text().splitlines(keepends=True)[:20]))
    node = stepped(swarm.rejoin("anna"))
    assert "not tokenized again" not in node.get()["files"]["data_notes"][-1]
