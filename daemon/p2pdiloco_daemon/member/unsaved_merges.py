"""Warns the person who stops a node on a full disk that its unsaved merges are dropped.

The node logs this too when its storage closes, but `pause` and `leave` run in another terminal.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from p2pdiloco_daemon.limits.controller import Controller
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.status.findings import Cause
from p2pdiloco_daemon.status.view import Status

_WARNING = (
    "The disk is full, so the node drops any merges that it could not save, and an export from "
    "here may give an older model. When the disk has room and the node starts again, it fetches "
    "them from a peer that still has them."
)


async def act_and_warn(
    controller: Controller,
    read_status: Callable[[], Status],
    action: str,
    fields: Mapping[str, object],
) -> Control:
    """Carries out a request like `Controller.act`.

    If the node now stops while it holds a model on a full disk, the answer's `problem` says so.
    """
    answer = await controller.act(action, fields)
    if not controller.must_stop:
        return answer
    status = read_status()
    is_disk_full = any(finding.cause is Cause.DISK_FULL for finding in status.findings)
    if not (is_disk_full and status.fragments):
        return answer
    problem = f"{_WARNING} {answer.problem}" if answer.problem else _WARNING
    return replace(answer, problem=problem)
