"""The bootstrap peer of an rl run shows how it goes, and keeps the model with the best reward."""

import re
from pathlib import Path

import pytest
import tomlkit
from own_tasks import write_sources
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import wait_until
from benchmarks.harness.swarm import Swarm
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import curves_path

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.exhaustive,
    pytest.mark.timeout(1200),
]

REWARDS = """
def length(completions, **kwargs):
    return [len(each[0]["content"]) for each in completions]

def constant(completions, **kwargs):
    return [3 for _ in completions]

reward_weights = [0.1, 1]
"""


def describe_run(folder: Path) -> str:
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}"}]} for n in range(40)]
    write_sources(folder, REWARDS, rows)
    model, spec = write_checkpoint(folder / "model"), folder / "draft.toml"
    files = ["--code", str(folder / "rewards.py"), "--prompts", str(folder / "prompts.jsonl")]
    assert not main(["new", str(spec), "--task=rl", f"--model={model}", "--adapter=lora", *files])
    document = tomlkit.parse(spec.read_text())
    document["rl"].update(num_groups=4, group_size=4, answer_tokens_max=4)
    return document.as_string()


def test_the_owner_sees_rewards_and_gets_the_best_model(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Swarm(tmp_path, spec=describe_run(tmp_path), evaluates=True) as swarm:
        first, directory = swarm.first, str(swarm.first.directory)
        swarm.join("a", "--allow-code", sha256_of(tmp_path / "rewards.py"))
        wait_until("five steps", lambda: len(first.get()["reward_curve"]) >= 5)
        assert main(["finish", "--dir", directory]) == 0
        wait_until("the last score", lambda: first.get()["overview"]["evaluation"]["comparison"])
        status = first.get()
        learning, evaluation = status["learning"], status["overview"]["evaluation"]
        assert learning["reward"] == pytest.approx(0.1 * learning["scores"]["length"] + 3)
        assert learning["scores"]["constant"] == 3 and learning["cut_share"] > 0.5
        assert any(each["is_cut"] for each in status["recent_episodes"])
        assert evaluation["loss"] is None and evaluation["reward"] > 3
        best = max(reward for tokens, reward in evaluation["reward_curve"] if tokens)
        assert evaluation["best_reward"] == best

        capsys.readouterr()
        assert main(["export", str(tmp_path / "best"), "--best", "--from", directory]) == 0
        assert f"held-out reward: {best:.4f}," in capsys.readouterr().out
        assert f"**Held-out reward:** {best:.4f}," in (tmp_path / "best/README.md").read_text()
        assert main(["rollback", "--dir", directory]) == 0
        assert re.search(rf"(?s)held-out reward.* {best:.4f} +best", capsys.readouterr().out)

    tags = EventAccumulator(str(curves_path(first.directory))).Reload().Tags()
    assert {"reward/held_out", "reward/training", "rewards/length"} <= set(tags["scalars"])
    assert {"completions/cut", "groups/without_variance"} <= set(tags["scalars"])
    assert not tags["tensors"], "the curves hold no prompts"
