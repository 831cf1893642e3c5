"""Finds the node that a command refers to, and talks to it over HTTP on loopback.

`status`, `pause`, `resume`, `limit` and `leave` use this. A request to a stopped node is stored in
its directory instead.

The node answers on the port of its status page, which it records in its directory. `STATUS_PORT` is
that port's default.
"""

import argparse
import json
import os
import shlex
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, TypeVar

from p2pdiloco.display import printable
from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco_daemon.cli.options.run_choice import add_run_choice
from p2pdiloco_daemon.network.ports import port_number
from p2pdiloco_daemon.status.control import ACTION_HEADER, Control, LimitTexts, Pause
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.storage.directories import STATUS_PORT, directory_path
from p2pdiloco_daemon.storage.local_runs import (
    LocalRun,
    Need,
    NoRunError,
    Purpose,
    choose_run,
    run_of,
)
from p2pdiloco_daemon.storage.lock_probe import JOIN_FILE, is_in_use, page_port
from p2pdiloco_daemon.storage.ownership import refuse_relay

STATUS_S = 5.0
"""The timeout for a status. A node answers in milliseconds, or in seconds if the machine swaps."""
ANSWER_S = 60.0
"""The timeout for a request that controls the node.

A node that has just paused answers only after Python has restarted, perhaps while swapping.
"""
NOTE_S = 5.0
"""How long to wait for a node to note its port in its directory, right after taking its lock."""
RETRY_S = 0.2

_ANSWER_BYTES_MAX = 4 << 20
_NAME_IT = "name the port of the node's status page with --port, or its directory with --dir"
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Target:
    """The node that a command addresses.

    `port` is that of its status page, and is set only if the node is taken to be running. Otherwise
    `directory` is always set.
    """

    port: int | None = None
    directory: Path | None = None

    def __str__(self) -> str:
        return (
            f"the node in {self.directory}" if self.directory else f"the node on port {self.port}"
        )


def add_target_options(parser: argparse.ArgumentParser) -> None:
    """Adds `--port`, `--dir` and `--run`, of which one may choose the node."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        "--port",
        type=port_number,
        help="port of the status page (default: that of the run's node, or "
        f"{STATUS_PORT} if it is not running)",
    )
    group.add_argument("--dir", type=directory_path, help="directory of the node")
    add_run_choice(group)


def find_target(port: int | None, directory: Path | None, wanted_run: str | None) -> Target:
    """Returns the node that `--port` or `--dir` names, or else the one of `default_target`."""
    if port is not None:
        return Target(port=port)
    if directory is not None:
        refuse_relay(directory)
        return in_directory(directory)
    target, _ = default_target(wanted_run, Need.NODE, Purpose.CHANGE)
    assert target  # With `Need.NODE`, only a run that has a node here is chosen.
    return target


def default_target(
    wanted: str | None, need: Need, purpose: Purpose
) -> tuple[Target | None, LocalRun | None]:
    """Returns the chosen run's node, or None if it has none on this machine, and the run itself.

    `wanted` is the value of `--run`. The choice is printed on stderr.

    If no running node is found that way, this asks `STATUS_PORT`. A node that answers there is
    returned in two cases:

    - It is the chosen run's own node, which could not record its port.
    - `--run` was not given, and the chosen run has no running node or there is no run at all. This
      finds a node that was started with `--dir`.
    """
    try:
        run = choose_run(wanted, need, purpose)
    except NoRunError:  # This is raised only without `--run`.
        other = _status_or_none(STATUS_PORT)
        if not other:
            raise
        return _on_default_port(other)
    # `node` describes the run's directory, and `other` is the status from the default port.
    node = run.peer(Need.NODE)
    target = in_directory(node.directory) if node else None
    is_up = target and target.port
    other = None if is_up else _status_or_none(STATUS_PORT)
    # A bootstrap peer's page may be on that port too, but its status has no learner.
    if other and other.get("learner"):
        if node and os.path.realpath(str(other.get("directory"))) == str(node.directory):
            target = Target(STATUS_PORT, node.directory)  # A full disk left its port unrecorded.
        elif wanted is None:
            if node:
                print(
                    "p2pdiloco: the node joined last is stopped, so this is the node on port "
                    f"{STATUS_PORT}; name the other with --dir {shlex.quote(str(node.directory))}",
                    file=sys.stderr,
                )
            return _on_default_port(other)
    run.announce(node)
    return target, run


def read_status(port: int) -> JsonObject:
    """Returns the status document of the node whose page is on `port`. Raises UserError."""
    code, status = _request(port, "/api/status", None, STATUS_S)
    if code != 200 or not isinstance(status, dict) or "peer_id" not in status:
        raise _not_a_node(port, "its answer is not a node's status", code)
    return status


def send_request(
    target: Target, action: str, fields: Mapping[str, object]
) -> tuple[Target, Control]:
    """Posts a request to the node, or stores it for the next start if the node is stopped.

    Returns the node, and its limits and pause after the request. Raises UserError if the request is
    refused, and StoreError if it cannot be stored.
    """
    deadline = time.monotonic() + NOTE_S
    while target.port is None:
        # Imported late, because asking a running node needs neither pydantic nor the storage.
        from p2pdiloco_daemon.limits.requests import store_request

        assert target.directory
        # A locked directory means that a node is running there, so we wait for it to record its
        # port.
        with suppress(DirectoryInUseError):
            return target, store_request(target.directory, action, fields)
        if time.monotonic() > deadline:
            raise DirectoryInUseError(
                f"{target} has not recorded its port: its disk is full, or it runs an older "
                "p2pdiloco; name the port of its status page with --port"
            )
        time.sleep(RETRY_S)
        target = in_directory(target.directory)
    return target, _post(target.port, action, fields)


def exit_code(control: Control) -> int:
    """Prints the problem and returns 1 if the node's reply says that a save failed, or else 0."""
    if control.problem:
        print(f"p2pdiloco: {control.problem}", file=sys.stderr)
    return 1 if control.problem else 0


def is_listening(port: int) -> bool:
    """Returns whether any program listens on this loopback port."""
    try:
        socket.create_connection(("127.0.0.1", port), RETRY_S).close()
    except OSError as error:
        return isinstance(error, TimeoutError)  # A timeout means that its backlog is full.
    return True


def in_directory(directory: Path) -> Target:
    """Returns the directory's node, with its port if it is running. Raises UserError if none."""
    if not (directory / JOIN_FILE).exists():
        raise UserError(
            f"there is no node in {directory}; name its directory with --dir, or the page of a "
            "bootstrap peer with --port"
        )
    port = page_port(directory)
    # Test the lock last. The test holds a free lock for a moment, which could make a starting
    # `join` fail.
    if port and is_listening(port) and is_in_use(directory):
        return Target(port, directory)
    return Target(directory=directory)


def _on_default_port(status: JsonObject) -> tuple[Target, LocalRun | None]:
    """Returns the node on `STATUS_PORT`, and its run if its `status` names a directory."""
    run = run_of(Path(status["directory"])) if status.get("directory") else None
    if run:
        run.announce()
    return Target(port=STATUS_PORT), run


def _status_or_none(port: int) -> JsonObject | None:
    with suppress(UserError):
        return read_status(port)
    return None


def _post(port: int, action: str, fields: Mapping[str, object]) -> Control:
    """Posts an action to a running node, and returns its limits and pause. Raises UserError."""
    code, answer = _request(port, f"/api/{action}", json.dumps(fields), ANSWER_S)
    match code, answer:
        case 200, {"limits": dict(), "pause": dict() | None}:
            with suppress(TypeError):  # A field is missing.
                limits = _section(LimitTexts, answer["limits"])
                pause = answer["pause"] and _section(Pause, answer["pause"])
                return _section(Control, answer | {"limits": limits, "pause": pause})
        case 400, {"error": str(message)}:
            raise UserError(printable(message))
        case 404, {"error": str()}:
            raise UserError(
                f"port {port} belongs to a bootstrap peer or to an older p2pdiloco, which cannot "
                f"be paused or limited through its page; {_NAME_IT}"
            )
    raise _not_a_node(port, "its answer is not a node's", code)


def _section(kind: type[_T], document: JsonObject) -> _T:
    """Builds a dataclass from JSON, and ignores the keys that a newer node may add."""
    names = kind.__annotations__
    return kind(**{name: document[name] for name in names if name in document})


def _request(port: int, path: str, body: str | None, timeout_s: float) -> tuple[int, Any]:
    """Returns the HTTP status and the JSON of the answer. Raises UserError.

    The request is a GET if `body` is None, and otherwise a POST.
    """
    try:
        try:
            code, answer = _exchange(port, path, body, timeout_s)
        except ConnectionResetError:  # A node that pauses or starts drops unread requests.
            code, answer = _exchange(port, path, body, timeout_s)
    except TimeoutError as error:
        raise UserError(
            f"the program on port {port} takes connections but said nothing for {timeout_s:.0f} "
            "s; it hangs, or the machine is overloaded; look at its log"
        ) from error
    except OSError as error:
        raise UserError(
            f"no node answers on port {port} of this machine; start one with `p2pdiloco join`, "
            f"or {_NAME_IT}"
        ) from error
    except HTTPException as error:
        raise _not_a_node(port, "it answers with something other than HTTP") from error
    try:
        return code, json.loads(answer)
    except (ValueError, RecursionError) as error:
        raise _not_a_node(port, "it answers with something other than JSON", code) from error


def _exchange(port: int, path: str, body: str | None, timeout_s: float) -> tuple[int, bytes]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout_s)) as connection:
        connection.request("GET" if body is None else "POST", path, body, {ACTION_HEADER: "1"})
        response = connection.getresponse()
        return response.status, response.read(_ANSWER_BYTES_MAX)


def _not_a_node(port: int, problem: str, code: int = 200) -> UserError:
    if code != 200:
        problem = f"it answers with HTTP {code}"
    return UserError(
        f"port {port} of this machine belongs to another program than p2pdiloco: {problem}; "
        f"{_NAME_IT}"
    )
