"""Weights that a script loads after its last step stay its own, however it loads them and ends."""

import copy
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import torch
from attached import attach, running
from safetensors.torch import load_file
from torch import Tensor, nn
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

import p2pdiloco
from p2pdiloco_daemon.workflows.attach.swarm import Swarm, _close_all
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

Weights = dict[str, Tensor]
assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 1)
        self.marker = nn.Parameter(torch.zeros(1))  # no step changes the markers
        self.buffer_marker = nn.Buffer(torch.zeros(1))

    def forward(self, inputs: Tensor, labels: Tensor) -> Weights:
        return {"loss": (self.linear(inputs)[:, 0] - labels).square().mean()}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    torch.manual_seed(0)
    root = tmp_path_factory.mktemp("run")
    p2pdiloco.new_run(Model(), root / "run.toml")
    with running(root) as run:
        yield run.node("node").directory


def copy_in(model: Model, weights: Weights) -> None:
    for name, tensor in model.state_dict(keep_vars=True).items():
        tensor.data.copy_(weights[name])


def assign(model: Model, weights: Weights) -> None:
    model.load_state_dict(weights, assign=True)


def exit_script(_swarm: Swarm) -> None:
    _close_all()


@pytest.mark.parametrize("end", [Swarm.close, exit_script])
@pytest.mark.parametrize("load", [Model.load_state_dict, copy_in, assign])
def test_the_model_keeps_a_checkpoint_and_the_run_gets_none_of_it(
    node: Path,
    tmp_path: Path,
    load: Callable[[Model, Weights], object],
    end: Callable[[Swarm], None],
) -> None:
    model, said = Model(), list[str]()
    best = {name: torch.ones_like(tensor) for name, tensor in model.state_dict().items()}
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    swarm = attach(model, optimizer, directory=node, say=said.append)
    for _ in range(3):
        model(torch.ones(1, 4), torch.ones(1))["loss"].backward()
        optimizer.step()
    load(model, copy.deepcopy(best))
    end(swarm)
    assert any("the run does not get them" in line for line in said)
    assert_equal(dict(model.state_dict()), best)
    export_checkpoint(node.parent / "boot", tmp_path / "export")
    exported = load_file(tmp_path / "export" / "model.safetensors")
    assert exported["marker"] == exported["buffer_marker"] == 0


@pytest.mark.parametrize(("patience", "saves"), [(99, "steps"), (1, "steps"), (1, "best")])
def test_a_trainer_ends_with_its_best_checkpoint(
    node: Path, tmp_path: Path, patience: int, saves: str
) -> None:
    model = Model()
    trainer = Trainer(
        model,
        TrainingArguments(
            str(tmp_path),
            max_steps=8,
            eval_strategy="steps",
            eval_steps=2,
            save_strategy=saves,
            save_steps=2,
            load_best_model_at_end=True,
            metric_for_best_model="loss",
            learning_rate=0.01,
            use_cpu=True,
        ),
        train_dataset=[{"inputs": torch.ones(4), "labels": 9.0}] * 8,
        eval_dataset=[{"inputs": torch.ones(4), "labels": -9.0}],  # so the first is the best
        callbacks=[p2pdiloco.SwarmCallback(directory=node), EarlyStoppingCallback(patience)],
    )
    trainer.train()
    assert trainer.state.global_step == (4 if patience == 1 else 8)
    assert_equal(dict(model.state_dict()), load_file(tmp_path / "checkpoint-2/model.safetensors"))
