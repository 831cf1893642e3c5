"""Any module can start a run."""

import asyncio
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pdiloco
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.signing import prepare_run

MODELS = {
    "one tensor": lambda: nn.Linear(3, 1, bias=False),
    "only an embedding": lambda: nn.Embedding(5, 2),
    "embedding and buffers": lambda: nn.Sequential(nn.Embedding(5, 2), nn.BatchNorm1d(2)),
    "a scalar": lambda: nn.ParameterList([torch.tensor(1.0)]),
    "bf16": lambda: nn.LSTM(3, 3, dtype=torch.bfloat16),
}


def signed(model: nn.Module, folder: Path, edit: str = "") -> RunSpec:
    path = folder / 'My "Run" ü.toml'
    p2pdiloco.new_run(model, path)
    path.write_text(path.read_text().replace("[sync]\n", f"[sync]\n{edit}\n"))
    draft = with_defaults(p2pdiloco.read_spec_file(path))
    return asyncio.run(prepare_run(draft, Identity.generate(), folder / "peer", folder)).spec


@pytest.mark.parametrize("name", MODELS)
def test_the_written_run_can_be_signed(name: str, tmp_path: Path) -> None:
    model = MODELS[name]()
    spec = signed(model, tmp_path)
    floats = {name for name, each in model.state_dict().items() if each.is_floating_point()}
    assert spec.genesis and {tensor.name for tensor in spec.genesis.tensors} == floats
    assert spec.sync.adaptive and spec.sync.wire == "int8"


def test_a_large_model_is_sent_sparsely(tmp_path: Path) -> None:
    assert signed(nn.Linear(1000, 600), tmp_path).sync.wire == "sparse"


@pytest.mark.parametrize(("width", "num_fragments"), [(10, 1), (200, 2), (350, 1), (1000, 6)])
def test_only_large_payloads_are_cut_up(width: int, num_fragments: int, tmp_path: Path) -> None:
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(8)))
    p2pdiloco.new_run(model, tmp_path / "run.toml")
    assert p2pdiloco.read_spec_file(tmp_path / "run.toml").sync.num_fragments == num_fragments


def test_a_strategy_that_would_make_scripts_wait_is_refused(tmp_path: Path) -> None:
    with pytest.raises(p2pdiloco.UserError, match="makes learners wait"):
        signed(nn.Linear(3, 1), tmp_path, 'strategy = "factored"')


def test_gossip_is_refused_for_a_model_with_buffers(tmp_path: Path) -> None:
    with pytest.raises(p2pdiloco.UserError, match="cannot merge buffers"):
        signed(nn.BatchNorm1d(2), tmp_path, 'strategy = "gossip"')


@pytest.mark.parametrize("name", ["run.toml", "run.key", "run.safetensors"])
def test_nothing_is_overwritten(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("mine")
    with pytest.raises(p2pdiloco.UserError, match="exists already"):
        p2pdiloco.new_run(nn.Linear(1, 1), tmp_path / "run.toml")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]


def test_check_says_what_is_merged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    p2pdiloco.new_run(nn.BatchNorm1d(3), tmp_path / "run.toml")
    assert main(["check", str(tmp_path / "run.toml")]) == 0
    assert "parameters: 6, sent with the codec int8\nbuffers: 6 values" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "needs an invite"),
        ({"invite": ""}, "needs an invite"),
        ({"invite": "p2pdiloco:x", "start": "run.toml"}, "not both"),
        ({"directory": "node", "join_options": "--dir bob's"}, "cannot be split"),
        ({"directory": __file__}, "cannot be the node's directory"),
        ({"invite": "https://example.org"}, "an invite starts with"),
        ({"invite": "p2pdiloco:x"}, "damaged on the way"),
        ({"directory": "node", "optimizer": "adam"}, "takes a torch.optim.Optimizer, got str"),
        ({"invite": "p2pdiloco:x", "model": "gpt2"}, "takes an nn.Module first, got str"),
    ],
)
def test_wrong_arguments_are_refused_at_once(arguments: dict[str, str], message: str) -> None:
    model = nn.Linear(1, 1)
    usual = {"model": model, "optimizer": torch.optim.SGD(model.parameters())}
    with pytest.raises(p2pdiloco.UserError, match=message):
        p2pdiloco.attach(**usual | arguments)
