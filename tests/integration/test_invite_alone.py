"""Real members adapt a checkpoint that only the run's owner ever had."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from swarm_processes import Daemon, NodeProcess, settle_on_one_lineage, wait_until
from tiny_checkpoint import write_chats, write_checkpoint

from p2pdiloco.spec.files import RunFiles
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import build_parser
from p2pdiloco_daemon.cli.status import summary

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1800)]


def run(*arguments: str | Path) -> None:
    parsed = build_parser().parse_args(list(map(str, arguments)))
    assert parsed.run(parsed) == 0


class Swarm:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.started: list[Daemon] = []
        self.model = write_checkpoint(root / "owner" / "model")

    def begin(self, *flags: str) -> str:
        """Returns the invite, after deleting the owner's checkpoint and data."""
        spec, chats = self.root / "run.toml", write_chats(self.root / "owner" / "chats.jsonl")
        flags += ("--end-tokens", "1000M")  # a few epochs would be over before the second join
        run("new", spec, "--model", self.model, "--data", chats, "--adapter", "lora", *flags)
        directory = self.root / "bootstrap"
        where = ["--dir", str(directory), "--listen", "127.0.0.1", "--port", "0"]
        boot = Daemon(directory, ["bootstrap", str(spec), *where])
        self.started.append(boot)

        def read_invite() -> str | None:
            log = boot.log.read_text()
            assert boot.process.poll() is None, log
            return next((line for line in log.splitlines() if line.startswith(PREFIX)), None)

        invite = wait_until("the invite", read_invite)
        shutil.rmtree(self.root / "owner")
        return invite

    def join(self, name: str, invite: str | None, *options: str) -> NodeProcess:
        """Returns once the node has taken a step."""
        node = NodeProcess(self.root / name, invite, options=options)
        self.started.append(node)

        def has_stepped() -> bool:
            status = node.status()
            assert node.is_alive and not (status and status["learner"]["restarts"]), node.words()
            return bool(status and status["loss_curve"])

        wait_until(f"a step of {name}", has_stepped)
        return node


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    running = Swarm(tmp_path)
    yield running
    for daemon in running.started:
        daemon.end()


@pytest.mark.exhaustive
def test_members_with_the_invite_alone_merge_and_export(swarm: Swarm) -> None:
    before = load_file(swarm.model / "model.safetensors")
    invite = swarm.begin()
    anna = swarm.join("anna", invite)
    shutil.rmtree(RunFiles.in_directory(swarm.root / "bootstrap").base)  # now only anna has it
    bert = swarm.join("bert", invite, "--micro-batch", "2", "--gradient-checkpointing", "on")
    wait_until(
        "a merge of both", lambda: any(len(r["contributors"]) == 2 for r in bert.get()["rounds"])
    )
    settle_on_one_lineage([anna, bert])
    assert anna.get()["held_out_per_token_curve"][0][0] == 0
    told = "\n".join(summary(bert.get()))
    assert "micro-batches of 2, gradient checkpointing on" in told and "from peers" in told
    run("export", swarm.root / "out", "--from", bert.directory)
    after = load_file(swarm.root / "out" / "model.safetensors")
    changed = {name for name in before if not torch.equal(before[name], after[name])}
    assert changed and all("_proj" in name for name in changed)


@pytest.mark.exhaustive
def test_own_data_is_remembered_and_tokenized_again_only_when_it_changes(swarm: Swarm) -> None:
    chats = write_chats(swarm.root / "private.jsonl")
    node = swarm.join("anna", swarm.begin("--own-data"), "--data", str(chats))
    assert "private.jsonl" in node.get()["files"]["data_notes"][0]
    node.kill()
    node = swarm.join("anna", None)
    assert "not tokenized again" in node.get()["files"]["data_notes"][-1]
    node.leave()
    (refused := swarm.root / "empty.txt").touch()
    swarm.started.append(NodeProcess(node.directory, None, options=("--data", str(refused))))
    assert wait_until("the refusal", swarm.started[-1].process.poll) == 2
    chats.write_text("".join(chats.read_text().splitlines(keepends=True)[:20]))
    node = swarm.join("anna", None)
    assert "not tokenized again" not in node.get()["files"]["data_notes"][-1]
