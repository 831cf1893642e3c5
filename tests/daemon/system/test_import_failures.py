"""A library that fails on import gives one sentence, in whichever process and way it fails."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pdiloco import installation
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.system.imports import command_for_tested_versions, import_failure
from p2pdiloco_daemon.system.processes.command import cli_command

CALLER = """
import asyncio, sys
from contextlib import nullcontext
from p2pdiloco_daemon.system.imports import import_failure
from p2pdiloco_daemon.system.processes.call import ChildFailed, ChildFunction, call_in_child
from p2pdiloco_daemon.system.processes.forkserver import running_forkserver

with running_forkserver(["peft"]) if sys.argv[1] == "forked" else nullcontext() as server:
    for _ in range(2):
        try:
            asyncio.run(call_in_child(ChildFunction("lora", int, int, int), 0, forkserver=server))
        except ChildFailed as error:
            print(import_failure(error))
"""

HIVEMIND = """
import torch
import p2pdiloco, hivemind
from hivemind.moe.server.layers.common import gelu_fast
from hivemind.utils.math import orthogonalize_
import p2pdiloco_bootstrap.libp2p.dht

orthogonalize_(matrix := 2 * torch.eye(2))
assert matrix.equal(torch.eye(2)) and gelu_fast(torch.zeros(1)) == 0
assert hivemind.DHT and hivemind.Optimizer and hivemind.utils.MPFuture
assert not hasattr(torch.jit, "script")
"""


def run(command: list[str], libraries: Path) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([str(libraries), *sys.path])
    environment = os.environ | {"PYTHONPATH": path}
    return subprocess.run(command, env=environment, capture_output=True, text=True)


def error_of(name: str, source: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Exception:
    (folder / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises((AttributeError, ImportError, OSError, SyntaxError)) as caught:
        import_module(name)
    return caught.value


@pytest.mark.parametrize("name", ["peft", "yaml"])
@pytest.mark.parametrize("source", ["int.gone", "import gone", "raise OSError('a\\nb')", "def ("])
def test_any_error_of_an_import_is_found_however_it_is_wrapped(
    name: str, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrapped, exited = UserError("the model cannot be loaded"), SystemExit(1)
    wrapped.__cause__ = error = error_of(name, source, tmp_path, monkeypatch)
    exited.__context__ = wrapped
    for each in (error, wrapped, exited, ExceptionGroup("", [ValueError(), wrapped])):
        (line,) = str(import_failure(each)).splitlines()
        assert type(error).__name__ in line and line.endswith(command_for_tested_versions())


@pytest.mark.parametrize("name", ["vllm", "my_rewards"])
def test_an_extra_and_the_users_code_keep_their_own_errors(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not import_failure(error_of(name, "from msgpack import gone", tmp_path, monkeypatch))


def test_a_command_ends_with_one_sentence(tmp_path: Path) -> None:
    (tmp_path / "msgpack.py").write_text("int.gone")
    done = run(cli_command("join", "--help"), tmp_path)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and line.startswith("p2pdiloco: msgpack fails on import")


@pytest.mark.parametrize("start", ["forked", "executed"])
def test_each_child_tells_it_although_a_second_import_would_succeed(
    start: str, tmp_path: Path
) -> None:
    once = "import sys\nif not hasattr(sys, 'tried'): sys.tried = True; int.gone"
    (tmp_path / "peft.py").write_text(once)
    (tmp_path / "lora.py").write_text("import peft")
    first, second = run([sys.executable, "-c", CALLER, start], tmp_path).stdout.splitlines()
    assert first == second and first.startswith("peft fails on import (AttributeError")


def test_the_line_is_that_of_the_manual(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    origin = '{"url": "file:///a", "vcs_info": {"vcs": "git", "commit_id": "1f"}}'
    installed = SimpleNamespace(read_text=lambda _: origin)
    monkeypatch.setattr(installation, "distribution", lambda _: installed)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    (tmp_path / "uv-receipt.toml").touch()
    manual = (Path(__file__).parents[3] / "docs/how-to/install.md").read_text()
    assert command_for_tested_versions() in manual.replace("SOURCE", "git+file:///a@1f")


@pytest.mark.exhaustive
def test_a_script_gets_all_of_hivemind_from_a_torch_without_torchscript(tmp_path: Path) -> None:
    done = run([sys.executable, "-c", HIVEMIND], tmp_path)
    assert done.returncode == 0, done.stderr
