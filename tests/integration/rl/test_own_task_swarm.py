"""Real nodes learn from an owner's reward file with an adapter, once they have agreed to it."""

import json
import re
from pathlib import Path

import pytest
import tomlkit
from own_tasks import write_sources
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import BootstrapProcess, Daemon, NodeProcess, wait_until
from p2pdiloco.spec.files import sha256_of
from p2pdiloco_daemon.cli.main import main
from tests.support.accusations import is_accusation

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
]

REWARDS = """
with open({trace!r}, "a") as trace:
    print(__file__, file=trace)

def length(completions, completion_ids, **kwargs):
    while completion_ids[0][0] % 8 == 0 and len(completion_ids[0]) > 20:
        pass
    return [len(each[0]["content"]) / 10 for each in completions]

class Twice:
    def reset(self):
        self.turn = 0

    def step(self, answer):
        self.turn += 1
        return "Again", 0.1, self.turn == 2
"""


def describe_run(folder: Path) -> str:
    rows = [{"prompt": [{"role": "user", "content": f"Say {n}"}]} for n in range(40)]
    write_sources(folder, REWARDS.format(trace=str(folder / "loaded")), rows)
    model, spec = write_checkpoint(folder / "model"), folder / "run.toml"
    files = ["--code", str(folder / "rewards.py"), "--prompts", str(folder / "prompts.jsonl")]
    assert not main(["new", str(spec), "--task=rl", f"--model={model}", "--adapter=lora", *files])
    document = tomlkit.parse(spec.read_text())
    document["rl"].update(num_groups=4, group_size=4, answer_tokens_max=5)
    document["rl"]["reward_timeout_s"] = 1.0
    return document.as_string()


def has_learnt(node: NodeProcess) -> bool:
    assert node.is_alive, node.words()
    status = node.status()
    return bool(status and status["reward_curve"] and min(node.versions()) >= 3)


def test_members_that_agree_learn_and_others_run_nothing(tmp_path: Path) -> None:
    started: list[Daemon] = [boot := BootstrapProcess(tmp_path, spec=describe_run(tmp_path))]
    try:
        digest = sha256_of(tmp_path / "rewards.py")
        assert f"--allow-code {digest}" in boot.log.read_text()
        (tmp_path / "loaded").write_text("")

        started.append(wary := NodeProcess(tmp_path / "a", boot.invite))
        assert wary.process.wait(300) == 2
        assert f"--allow-code {digest}" in wary.words()
        assert sha256_of(tmp_path / "a/run-files/task/code.py") == digest
        assert (tmp_path / "loaded").read_text() == ""

        options = ["--allow-code", digest[:12]]
        nodes = [NodeProcess(tmp_path / name, boot.invite, options=options) for name in "ab"]
        started += nodes
        wait_until("both to learn", lambda: all(map(has_learnt, nodes)))
        cause = re.compile(r"rewards\.py, line [56]: it took more than 1 s")
        wait_until("a hang", lambda: any(cause.search(node.words()) for node in nodes))
        for node in nodes:
            assert not is_accusation(json.dumps(node.get()["events"]))
        assert "/boot/" not in (tmp_path / "loaded").read_text()
    finally:
        for daemon in started:
            daemon.end()
