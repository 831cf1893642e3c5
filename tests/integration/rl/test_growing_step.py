"""Real nodes enlarge the step, score each group in one call, and go on when one is killed."""

from pathlib import Path

import pytest
import tomlkit
from own_tasks import write_sources
from tiny_checkpoint import write_checkpoint
from untimed_rows import LAUNCHER

from benchmarks.harness.daemons import BootstrapProcess, Daemon, NodeProcess, wait_until
from p2pdiloco.spec.files import sha256_of
from p2pdiloco.spec.rl import GROWING_GROUPS
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.exhaustive]

GROUP_SIZE = 2
SMALLEST_STEP = GROWING_GROUPS * GROUP_SIZE
REWARDS = """
def rank(completions, **kwargs):
    texts = [each[0]["content"] for each in completions]
    return [sorted(texts).index(text) for text in texts]
"""
"""It gives every answer 0 unless it gets a whole group."""


def describe_run(folder: Path) -> str:
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}"}]} for n in range(40)]
    write_sources(folder, REWARDS, rows)
    model, spec = write_checkpoint(folder / "model"), folder / "run.toml"
    files = ["--code", str(folder / "rewards.py"), "--prompts", str(folder / "prompts.jsonl")]
    assert not main(["new", str(spec), "--task=rl", f"--model={model}", "--adapter=lora", *files])
    document = tomlkit.parse(spec.read_text())
    document["rl"].update(group_size=GROUP_SIZE, answer_tokens_max=5)
    return document.as_string()


def status_of(node: NodeProcess) -> dict:
    assert node.is_alive, node.words()
    return node.status() or {}


def step_size(node: NodeProcess) -> int:
    """Returns the trajectories of the step that the node dispatches, or 0."""
    dispatching = status_of(node).get("dispatching")
    return sum(dispatching["trajectories"].values()) if dispatching else 0


def num_learnt(node: NodeProcess) -> int:
    return (status_of(node).get("learning") or {}).get("learnt_from", 0)


def test_a_step_grows_and_both_members_learn_from_it(tmp_path: Path) -> None:
    started: list[Daemon] = [boot := BootstrapProcess(tmp_path, spec=describe_run(tmp_path))]
    try:
        options = ["--allow-code", sha256_of(tmp_path / "rewards.py")]
        nodes = [
            NodeProcess(tmp_path / name, boot.invite, options=options, launcher=LAUNCHER)
            for name in "ab"
        ]
        started += nodes
        wait_until("both to learn", lambda: all(map(num_learnt, nodes)))
        wait_until("a larger step", lambda: max(map(step_size, nodes)) > SMALLEST_STEP)
        survivor, victim = nodes
        before = num_learnt(survivor)
        victim.process.kill()
        wait_until("further steps", lambda: num_learnt(survivor) > before + 8 * SMALLEST_STEP)
        assert survivor.get()["learning"]["failed"] == 0
    finally:
        for daemon in started:
            daemon.end()
