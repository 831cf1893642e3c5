"""Real nodes learn from rewards, and chat, with models that need the fallback engine."""

import json
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess, wait_until
from benchmarks.harness.families import FAMILIES
from tests.support.accusations import is_accusation

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(3600)]

KINDS = ("qwen3_5_text", "qwen4_text", "lfm2", "lfm3", "gpt_oss")
SPEC = """
name = "families"
model.checkpoint = "{base}"
data.sequence_length = 128
[adapter]
[rl]
num_groups = 4
group_size = 2
answer_tokens_max = 16
"""


def accusations(node: NodeProcess) -> list[str]:
    assert node.is_alive, node.words()
    return [line for line in node.words().splitlines() if is_accusation(line)]


def has_accepted_turns(dispatcher: NodeProcess, worker: NodeProcess) -> bool:
    assert not accusations(dispatcher)
    status = dispatcher.status()
    workers = status["dispatching"]["workers"] if status and status["dispatching"] else []
    peer = (worker.status() or {}).get("peer_id")
    return any(each["peer"] == peer and each["turns"] for each in workers)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_two_nodes_learn_together_and_answer_a_chat(kind: str, tmp_path: Path) -> None:
    base = write_checkpoint(tmp_path / "base", FAMILIES[kind].model(initializer_range=0.1))
    with ExitStack() as daemons:
        boot = BootstrapProcess(tmp_path, spec=SPEC.format(base=base))
        daemons.callback(boot.end)
        anna = NodeProcess(tmp_path / "anna", boot.invite)
        daemons.callback(anna.end)
        ben = NodeProcess(tmp_path / "ben", boot.invite)
        daemons.callback(ben.end)
        wait_until(
            "a dispatcher to accept the other node's turns",
            lambda: has_accepted_turns(anna, ben) or has_accepted_turns(ben, anna),
        )
        version = max(anna.versions() + ben.versions())
        wait_until("two merges", lambda: min(anna.versions() + ben.versions()) >= version + 2)

        question = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 8}
        request = urllib.request.Request(
            anna.page + "/v1/chat/completions",
            data=json.dumps(question).encode(),
            headers={"Content-Type": "application/json"},
        )
        answer = json.loads(anna.ask(request))
        assert answer["choices"][0]["message"]["role"] == "assistant"
        assert answer["usage"]["completion_tokens"] > 0
        for node in (anna, ben):
            assert "transformers' own cache" in node.words()
            assert not accusations(node)
            assert node.get()["rollouts"]["restarts"] == 0
