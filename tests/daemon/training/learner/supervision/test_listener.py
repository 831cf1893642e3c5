"""A node takes one script at a time, tells it why it waits, and refuses runs that do not suit."""

import asyncio
import os
import socket
import stat
from pathlib import Path
from typing import get_args

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.spec.toml import parse_spec
from p2pdiloco_daemon.member.option_checks import node_options, require_suitable
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.system.processes.channel import MessageReader
from p2pdiloco_daemon.training.learner.handshake import (
    Greeting,
    Refused,
    Waiting,
    Welcome,
    socket_path,
)
from p2pdiloco_daemon.training.learner.supervision.attached import require_attachable
from p2pdiloco_daemon.training.learner.supervision.listener import (
    LearnerSlot,
    ScriptListener,
    listening_for_scripts,
)


async def greeting(script: socket.socket) -> tuple[Greeting, list[int]]:
    script.settimeout(60)
    data, fds, _, _ = await asyncio.to_thread(socket.recv_fds, script, 4096, 1)
    (message,) = MessageReader(get_args(Greeting)).feed(data)
    return message, fds


@pytest.mark.parametrize("name", ["node", "a long name " * 15])
def test_a_script_waits_for_the_model_and_a_second_is_refused(name: str, tmp_path: Path) -> None:
    directory = tmp_path / name
    directory.mkdir()
    path = socket_path(directory)

    async def serve(_script: socket.socket) -> None:
        pass

    async def scene() -> None:
        listener = ScriptListener(lambda: "Fetching.", "http://127.0.0.1:1/")
        async with listening_for_scripts(directory, listener):
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            with socket.socket(socket.AF_UNIX) as first, socket.socket(socket.AF_UNIX) as second:
                first.connect(str(path))
                assert await greeting(first) == (Waiting("Fetching."), [])
                second.connect(str(path))
                assert isinstance((await greeting(second))[0], Refused)
                listener.slot = LearnerSlot(second.fileno(), lambda: True, serve)
                welcome, (fd,) = await greeting(first)
                os.close(fd)
                assert isinstance(welcome, Welcome)

    asyncio.run(scene())
    assert not path.exists()


@pytest.mark.parametrize("has_model", [False, True])
def test_a_script_that_has_just_left_does_not_keep_the_next_out(
    has_model: bool, tmp_path: Path
) -> None:
    async def serve(script: socket.socket) -> None:
        script.setblocking(False)
        await asyncio.get_running_loop().sock_recv(script, 1)
        await asyncio.sleep(0.05)

    async def scene() -> None:
        listener = ScriptListener(lambda: "Fetching.", "http://127.0.0.1:1/")
        listener.slot = LearnerSlot(0, lambda: has_model, serve)
        async with listening_for_scripts(tmp_path, listener):
            for _ in range(2):
                with socket.socket(socket.AF_UNIX) as script:
                    script.connect(str(socket_path(tmp_path)))
                    message, fds = await greeting(script)
                    for fd in fds:
                        os.close(fd)
                    assert isinstance(message, Welcome if has_model else Waiting)

    asyncio.run(scene())


@pytest.mark.parametrize(
    ("spec", "options", "message"),
    [
        ('model.module = "m"', {}, "call of p2pdiloco.attach"),
        ('model.module = "m"', {"attach": True, "serve": True}, "leave out --serve"),
        (
            'task = "vision"\nmodel.preset = "tiny-vit"\ndata.paths = "p"',
            {"serve": True},
            "text",
        ),
        ('data.source = "own"', {"attach": True, "data": ("a",)}, "leave out --data"),
        ("", {"attach": True, "compile": True}, "its own model"),
        ("rl = {}\nsync.num_fragments = 1", {"compile": True}, "compile"),
        ("rl = {}\nsync.num_fragments = 1", {"attach": True}, "rollouts"),
        ('sync.strategy = "factored"', {"attach": True}, "makes learners wait"),
    ],
)
def test_a_node_refuses_what_its_run_cannot_do(spec: str, options: dict, message: str) -> None:
    run = parse_spec(f'name = "run"\n{spec}', "run.toml")
    node = node_options(JoinOptions(device="cpu", **options), None, ["cpu"])
    with pytest.raises(UserError, match=message):
        require_suitable(node, run)
        require_attachable(run, node.compute, has_data=bool(node.flags.data))
