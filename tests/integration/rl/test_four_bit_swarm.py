"""`train` and a friend learn from rewards on a base that both quantize, and export the original."""

from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from own_tasks import write_sources
from safetensors.torch import load_file
from tiny_checkpoint import tiny_model, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, free_port, wait_until
from p2pdiloco.spec import AdapterSpec
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from tests.integration.commands.test_train import started
from tests.support.accusations import is_accusation

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.exhaustive,
    pytest.mark.timeout(1200),
]

REWARDS = """
def length(completions, **kwargs):
    return [len(each[0]["content"]) / 10 for each in completions]
"""


def has_turns_of_another(node: NodeProcess) -> bool:
    status = node.get()
    workers = status["dispatching"]["workers"] if status["dispatching"] else []
    return any(each["peer"] != status["peer_id"] and each["turns"] for each in workers)


def test_two_nodes_learn_on_a_base_in_4_bits(tmp_path: Path) -> None:
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}"}]} for n in range(40)]
    write_sources(tmp_path, REWARDS, rows)
    model = write_checkpoint(tmp_path / "model", tiny_model().bfloat16())
    words = [
        *("train", str(tmp_path / "run.toml"), f"--model={model}", "--precision=4bit"),
        *(f"--code={tmp_path / 'rewards.py'}", f"--prompts={tmp_path / 'prompts.jsonl'}"),
        *("--set=rl.num_groups=4", "--set=rl.group_size=4"),
        *("--max-length=32", "--wait-for=2", f"--dir={tmp_path / 'peer'}"),
        *("--listen=127.0.0.1", "--no-upnp", f"--port={free_port()}", "--status-port=0"),
    ]
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        consent = ["--allow-code", sha256_of(tmp_path / "rewards.py")]
        friend = NodeProcess(tmp_path / "friend", owner.line_starting(PREFIX), options=consent)
        stack.callback(friend.end)
        owner.until("three steps", lambda status: len(status["reward_curve"]) >= 3)
        wait_until("the friend to get turns from the owner", lambda: has_turns_of_another(friend))
        owner.until("a held-out reward", lambda status: status["overview"]["evaluation"]["reward"])
        assert main(["finish", "--dir", str(tmp_path / "peer")]) == 0
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    for each in (owner, friend):
        assert "in 4bit" in each.words() and "Traceback" not in each.words()
        assert not any(map(is_accusation, each.words().splitlines()))

    name = "model.layers.0.mlp.up_proj.weight"
    original = load_file(model / "model.safetensors")[name].float()
    change = load_file(tmp_path / "run-model/model.safetensors")[name].float() - original
    # Quantizing would have changed the matrix in all directions, and by a tenth.
    beyond_adapter = torch.linalg.svdvals(change)[AdapterSpec().rank :]
    assert change.any() and beyond_adapter.norm() < 0.01 * original.norm()
