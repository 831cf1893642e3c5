"""Real nodes with `--rollout-backend vllm`: with vLLM where it is installed, else its stand-in."""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
import vllm_stand_in
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess, is_running, wait_until
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.small_run import FIXED_ROUNDS
from tests.support.accusations import is_accusation

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(3600),
]

VLLM = ("--serve", "--rollout-backend", "vllm")
RL_WITH_LORA = """
name = "served"
model.checkpoint = "{base}"
data.sequence_length = 128
[adapter]
[rl]
num_groups = 2
group_size = 2
"""


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder at the head of the PATH."""
    (folder := tmp_path / "bin").mkdir()
    monkeypatch.setenv("PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")
    if not shutil.which("vllm"):
        vllm_stand_in.install(folder)
    return folder


def run_with_vllm(stack: ExitStack, folder: Path, spec: str) -> tuple[str, NodeProcess]:
    boot = BootstrapProcess(folder, spec=spec.format(base=write_checkpoint(folder / "base")))
    stack.callback(boot.end)
    node = NodeProcess(folder / "node", boot.invite, options=VLLM, launcher=EXECUTED)
    stack.callback(node.end)
    wait_until("its worker to serve", lambda: served(node) is not None)
    return boot.invite, node


def served(node: NodeProcess) -> int | None:
    """The turns that its worker has played, while it serves."""
    rollouts = (node.status() or {}).get("rollouts")
    return rollouts["served"] if rollouts and rollouts["state"] == "serving" else None


def servers(node: NodeProcess) -> list[psutil.Process]:
    return node.rollout_worker().children(recursive=True)


def test_the_run_goes_on_across_a_kill_of_the_server(tmp_path: Path) -> None:
    """Both nodes generate with vLLM, because a far slower worker rightly gets no turn of so small a
    step."""
    with ExitStack() as stack:
        invite, node = run_with_vllm(stack, tmp_path, RL_WITH_LORA)
        assert "by vLLM" in node.words()
        friend = NodeProcess(tmp_path / "friend", invite, options=VLLM, launcher=EXECUTED)
        stack.callback(friend.end)
        wait_until("the friend to play", lambda: served(friend))

        first = servers(node)
        next(each for each in first if "serve" in each.cmdline()).kill()
        wait_until("the node to say so", lambda: "vLLM ended with exit code -9" in node.words())
        wait_until("all of that server to end", lambda: not any(map(is_running, first)))
        before, [version] = wait_until("a new server", lambda: served(node)), node.versions()
        wait_until("its turns", lambda: (served(node) or 0) > before)
        wait_until("merges", lambda: min(node.versions() + friend.versions()) > version + 1)
        assert "instead of vLLM" not in node.words()
        for each in (node, friend):
            assert not [event for event in each.get()["events"] if is_accusation(event["text"])]

        second = servers(node)
        node.kill()
        wait_until("the server to end with its node", lambda: not any(map(is_running, second)))


@pytest.mark.parametrize(
    ("spec", "reason"),
    [(FIXED_ROUNDS, "this run trains all weights"), (RL_WITH_LORA, "vLLM ended with exit code 3")],
    ids=["unsuitable run", "broken server"],
)
def test_the_built_in_engine_takes_over_and_the_node_says_why(
    spec: str, reason: str, tmp_path: Path, programs: Path
) -> None:
    (programs / "vllm").write_text("#!/bin/sh\nexit 3\n")
    (programs / "vllm").chmod(0o755)
    with ExitStack() as stack:
        _invite, node = run_with_vllm(stack, tmp_path, spec)
        [line] = [line for line in node.words().splitlines() if "instead of vLLM" in line]
        assert reason in line
        assert node.get()["rollouts"]["restarts"] == 0
