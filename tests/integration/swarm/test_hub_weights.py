"""Members of a run without an adapter take its first weights from the hub, while that pays."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from local_hub import TOKEN, LocalHub, local_hub
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess, wait_until
from benchmarks.harness.launchers import Executed
from p2pdiloco.spec.files import RunFiles
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(600)]

NAME, WEIGHTS = "some/model", "model.safetensors"
SPEC = f"""
name = "whole"
[model]
checkpoint = "{NAME}"
[data]
source = "files"
paths = ["chats.jsonl"]
[inner]
batch_size = 2
"""


class Run:
    """Its processes are executed, because a forked hub client would keep its endpoint."""

    def __init__(self, hub: LocalHub, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.hub, self._root, self._monkeypatch = hub, root, monkeypatch
        self.stack = ExitStack()
        hub.publish(NAME, write_checkpoint(root / "model", tiny_model().to(torch.bfloat16)))
        write_chats(root / "chats.jsonl")

    def start(self, spec: str = SPEC) -> BootstrapProcess:
        self._use_hub("owner")
        (self._root / "run.toml").write_text(spec)
        self.first = BootstrapProcess(self._root, spec=None, launcher=Executed())
        self.stack.callback(self.first.end)
        return self.first

    def join(self, name: str) -> tuple[NodeProcess, str]:
        """Returns a member that holds the model, and the source that its page names."""
        self._use_hub(name)
        node = NodeProcess(self._root / name, self.first.invite, launcher=Executed())
        self.stack.callback(node.end)
        wait_for_version(node, 0)
        assert not any(map(Path.is_file, RunFiles.in_directory(node.directory).base.rglob("*")))
        return node, node.get()["files"]["base_source"]

    def _use_hub(self, name: str) -> None:
        self.hub.sent.clear()
        for key, value in self.hub.environment(self._root / f"hub-of-{name}").items():
            self._monkeypatch.setenv(key, value)


def wait_for_version(node: NodeProcess, version: int) -> None:
    wait_until(f"version {version}", lambda: min(node.versions() or [-1]) >= version, 300)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    with local_hub() as hub, (running := Run(hub, tmp_path, monkeypatch)).stack:
        yield running


@pytest.mark.exhaustive
def test_a_member_replays_the_merges_on_the_hubs_weights(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.hub.gated.add(NAME)
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    assert f"{NAME} is gated on the hub" in run.start().words()
    monkeypatch.setenv("HF_TOKEN", "")
    early, source = run.join("early")
    assert source.startswith("from peers") and "hf auth login" in source
    wait_for_version(early, 2)
    early.leave()

    run.hub.gated.clear()
    for pattern in ("genesis/*.state", "fragments/*/0000000000.snapshot"):
        for path in run.first.directory.glob(pattern):  # so that no peer can send version 0
            path.unlink()
    late, source = run.join("late")
    wait_for_version(late, 2)
    assert source == f"from the hub ({NAME})"
    assert run.hub.sent[WEIGHTS] == len(run.hub.published[NAME][WEIGHTS])
    assert set(re.findall(r"a snapshot of (v\d+)", late.words())) == {"v0"}
    assert "another lineage" not in late.words()


@pytest.mark.exhaustive
def test_an_owner_without_access_is_told_what_to_do(run: Run, tmp_path: Path) -> None:
    run.hub.gated.add(NAME)
    (tmp_path / "run.toml").write_text(SPEC)
    command = cli_command("check", str(tmp_path / "run.toml"))
    environment = os.environ | run.hub.environment(tmp_path / "cache") | {"HF_TOKEN": ""}
    checked = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert checked.returncode == 1
    assert re.search("accept its licence.*hf auth login", checked.stderr)


@pytest.mark.exhaustive
def test_peers_serve_a_run_that_has_moved_on(run: Run) -> None:
    run.start(SPEC + '[sync]\nadaptive = false\nwire = "int8"\ninner_steps = 12\n')
    early, source = run.join("early")
    assert source == f"from the hub ({NAME})"
    wait_for_version(early, 12)
    late, source = run.join("late")
    assert "moved too far" in source and not run.hub.sent
    assert min(late.versions()) >= 8
