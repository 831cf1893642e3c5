"""Scripts as people write them train together through real daemons."""

import copy
import signal
from contextlib import closing, suppress
from pathlib import Path

import pytest
import torch
from attached import attach, running, tokens_merged, train_until
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pdiloco
from benchmarks.harness.daemons import NodeProcess, wait_until
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.attach import link
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

VOCABULARY = 16


class Model(nn.Module):
    def __init__(self, seed: int, width: int = 16) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embed = nn.Embedding(VOCABULARY, width)
        self.frozen = nn.Linear(width, width).requires_grad_(False)
        self.norm = nn.BatchNorm1d(width)
        self.mix = nn.Linear(width, width)
        self.unused = nn.Linear(width, 4 * width)
        self.head = nn.Linear(width, VOCABULARY, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.mix(self.norm(self.frozen(self.embed(tokens)) * 30)))


class Script:
    """It learns to count, with autocast, accumulation, a scheduler and a forked data loader."""

    def __init__(self, node: NodeProcess, seed: int, dtype: torch.dtype = torch.float32) -> None:
        self.model, self.said = Model(seed).to(dtype), []
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.02)
        self.swarm = attach(
            self.model, self.optimizer, directory=node.directory, say=self.said.append
        )
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.999)
        rows = TensorDataset(torch.arange(64) % VOCABULARY)
        self.loader = DataLoader(rows, 32, num_workers=1, persistent_workers=True)

    def step(self) -> None:
        for (tokens,) in self.loader:
            with torch.autocast("cpu", torch.bfloat16):
                logits = self.model(tokens)
            loss = nn.functional.cross_entropy(logits.float(), (tokens + 1) % VOCABULARY)
            loss.backward()
        self.swarm.report(loss=loss)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def step_unless_finished(self) -> None:
        if not self.swarm.finished:
            self.step()


def can_count(model: Model) -> bool:
    tokens = torch.arange(VOCABULARY)
    with torch.no_grad():
        guesses = model.eval()(tokens).argmax(1)
    model.train()
    return torch.equal(guesses, (tokens + 1) % VOCABULARY)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
@pytest.mark.essential
def test_scripts_join_survive_their_node_and_end_with_one_model(tmp_path: Path) -> None:
    p2pdiloco.new_run(Model(seed=0), tmp_path / "run.toml")
    with running(tmp_path) as run:
        first_node, late_node = run.node("first"), run.node("late")
        wrong = Model(seed=0, width=8)
        with pytest.raises(p2pdiloco.UserError, match=r"embed\.weight: the run has the shape"):
            attach(wrong, torch.optim.SGD(wrong.parameters()), directory=first_node.directory)

        failing = Script(first_node, seed=1)
        torch.testing.assert_close(failing.model.state_dict(), Model(seed=0).state_dict())
        failing.step()
        with pytest.raises(KeyboardInterrupt), closing(failing.swarm):
            raise KeyboardInterrupt
        assert "the run lacks some of what it has learnt" in failing.said[-1]

        first = Script(first_node, seed=1)
        train_until("merges", lambda: min(late_node.versions() or [0]) >= 15, first.step)
        assert first_node.get()["learner"]["loss"] < 1

        late = Script(late_node, seed=2, dtype=torch.bfloat16)
        assert can_count(late.model), "it has the weights, the buffers and the frozen layer"
        both = first.step, late.step
        train_until("its merges", lambda: tokens_merged(late_node), *both)
        assert late_node.get()["tokens"]["processed"] % 64 == 0

        late_node.process.send_signal(signal.SIGSTOP)
        for _ in range(50):
            late.step()
        late_node.kill()
        train_until("a word", lambda: "is gone; training continues alone" in late.said[-1], *both)
        late_node = run.node("late")
        train_until("a new attachment", lambda: "attached again" in late.said[-1], *both)

        late.swarm.close(linger=False)
        wait_until("the script to be missed", lambda: "has left" in late_node.get()["sentence"])
        late = Script(late_node, seed=3)

        run.finish()
        steps = first.step_unless_finished, late.step_unless_finished
        train_until("the end", lambda: first.swarm.finished and late.swarm.finished, *steps)
        export_checkpoint(first_node.directory, tmp_path / "export")
        exported = Model(seed=4)
        exported.load_state_dict(load_file(tmp_path / "export" / "model.safetensors"))
        assert can_count(exported)
        for script in (first, late):
            script.swarm.close()
            for name, tensor in exported.state_dict().items():
                is_same = torch.equal(tensor, script.model.state_dict()[name])
                assert is_same or name.endswith("num_batches_tracked"), name


@pytest.mark.exhaustive
def test_the_run_gets_a_short_scripts_steps_and_not_what_it_loads_after_them(
    tmp_path: Path,
) -> None:
    torch.manual_seed(0)
    model, best, said = nn.Linear(4, 1), nn.Linear(4, 1), list[str]()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    p2pdiloco.new_run(model, tmp_path / "run.toml")
    after_nine_steps = {name: value - 9 * 0.01 for name, value in model.state_dict().items()}

    def take_three_steps() -> None:
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.ones(1, 4)).sum().backward()
            optimizer.step()

    with running(tmp_path) as run:
        options = {"invite": run.bootstrap_peer.invite, "directory": tmp_path / "node"}
        for end in (None, StopIteration(), SystemExit(0)):
            with (
                suppress(StopIteration, SystemExit),
                attach(model, optimizer, say=said.append, **options),
            ):
                take_three_steps()
                trained = copy.deepcopy(model)
                if end:
                    raise end
            assert not any("the run lacks" in line for line in said)

        with attach(model, optimizer, say=said.append, **options):
            take_three_steps()
            model.load_state_dict(best.state_dict())
        assert "the run does not get them" in said[-2] and "the last 3 of its 3 steps" in said[-1]
        torch.testing.assert_close(model.state_dict(), best.state_dict(), rtol=0, atol=0)
        export_checkpoint(tmp_path / "boot", tmp_path / "export")
    exported = load_file(tmp_path / "export" / "model.safetensors")
    torch.testing.assert_close(exported, dict(trained.state_dict()), rtol=0, atol=0.03 / 127)
    torch.testing.assert_close(exported, after_nine_steps, rtol=0, atol=0.09 / 127)


@pytest.mark.exhaustive
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_script_trains_on_through_a_pause_and_does_not_undo_leave(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    p2pdiloco.new_run(Model(seed=0), tmp_path / "run.toml")
    with running(tmp_path) as run:
        node = run.node("guest")
        script, where = Script(node, seed=1), ["--dir", str(node.directory)]
        assert main(["pause", *where]) == 0
        train_until(
            "a word", lambda: "training continues alone" in "".join(script.said), script.step
        )
        assert main(["resume", *where]) == 0
        wait_until("the model", node.versions)
        train_until("a new attachment", lambda: "attached again" in script.said[-1], script.step)
        assert main(["leave", *where]) == 0
        script.swarm.close(linger=False)

    monkeypatch.setattr(link, "EXTERNAL_NODE_S", 0.0)
    orphan = link.NodeLink(None, node.directory, ())
    orphan.note_loss()
    assert orphan.poll() is None and orphan.daemon is None and "has left" in orphan.reason
    orphan.release()
