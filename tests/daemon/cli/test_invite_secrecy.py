"""Every user of a machine can read a command line, so no process keeps an invite there."""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
from command_lines import run_command

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.cli import service
from p2pdiloco_daemon.cli.join import parse_options
from p2pdiloco_daemon.member import process
from p2pdiloco_daemon.service.job import NODE
from p2pdiloco_daemon.system.processes.child_command import ChildCommand
from p2pdiloco_daemon.workflows.attach.link import NodeLink

INVITE = "p2pdiloco:secret"


Invocation = tuple[list[str], dict[str, str]]
"""The arguments and the environment with which a command runs."""


def by_the_demo(directory: Path, popen: Mock) -> Invocation:
    def read_invocation(*_: object, pass_fds: list[int], **__: object) -> None:
        invocation.update(json.loads(os.pread(pass_fds[0], 1 << 20, 0)))
        raise OSError("not started")

    invocation: dict[str, Any] = {}
    popen.side_effect = read_invocation
    with suppress(OSError):
        asyncio.run(ChildCommand.start(["join", "--dir", str(directory)], None, invite=INVITE))
    return [*invocation["arguments"], "--supervisor-fd=0"], invocation["environment"]


def by_a_script(directory: Path, popen: Mock) -> Invocation:
    with suppress(UserError), ExitStack() as stack:
        link = NodeLink(INVITE, directory, ())
        stack.callback(link.release)
        link.poll()
    [command] = popen.call_args.args
    return command[command.index("join") :], popen.call_args.kwargs["env"]


@pytest.mark.parametrize("start", [by_the_demo, by_a_script])
def test_a_supervised_node_gets_its_invite_unseen_and_does_not_pass_it_on(
    start: Callable[[Path, Mock], Invocation], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    popen = Mock(side_effect=OSError("not started"))
    monkeypatch.setattr(subprocess, "Popen", popen)
    arguments, environment = start(tmp_path / "node", popen)
    [command] = popen.call_args.args
    assert INVITE not in " ".join([*command, *arguments])

    run_join = Mock()
    monkeypatch.setattr(process, "run_join", run_join)
    monkeypatch.setattr(os, "environ", environment)
    run_command(arguments)
    assert run_join.call_args.args[0].invite == INVITE
    assert INVITE not in os.environ.values()
    monkeypatch.undo()


_PARSE_AND_WAIT = """
import sys
from p2pdiloco_daemon.cli import commands, main
commands.Command.parse = lambda *_: print(flush=True) or sys.exit(sys.stdin.read())
main.main()
"""


@pytest.mark.parametrize(
    "line",
    [
        "join {invite} --name=anna --dir=caf\udce9",
        "join “{start} {rest}”. --name=anna",
        "doctor {start} {rest}damaged --name=anna",
        "train --relay=p2pdiloco-relay:{rest} --name=anna",
    ],
)
def test_a_typed_secret_leaves_the_process_list_before_the_command_is_imported(line: str) -> None:
    owner = Identity.generate()
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{owner.peer_id}"
    invite = make_invite(owner, "ab" * 16, [address], time.time() + 60, Identity.generate())
    words = line.format(invite=invite, start=invite[:80], rest=invite[80:]).split()
    command = [sys.executable, "-c", _PARSE_AND_WAIT, *words]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout and child.stdout.readline()
        listed = " ".join(psutil.Process(child.pid).cmdline())
    assert listed.startswith(f"p2pdiloco {words[0]} ") and "--name=anna" in listed
    assert invite[20:40] not in listed and invite[-40:-20] not in listed


def test_neither_a_successor_nor_a_service_gets_the_invite() -> None:
    options = parse_options([INVITE, "--stay"])
    assert INVITE not in " ".join([*options.to_argv(), *options.to_saved(), repr(options)])
    with pytest.raises(UserError, match="takes no invite"):
        service._options(NODE, Path(), [INVITE])
