"""Finds the node that a command means, and gives it a request: on its port, or else on disk."""

import argparse
import json
import sys
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from pydantic import TypeAdapter

from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco.limits.decision import Situation, lapsed
from p2pdiloco.limits.settings import spare_threads
from p2pdiloco_daemon.cli.directories import directory_path, last_node
from p2pdiloco_daemon.cli.ports import STATUS_PORT, port_number
from p2pdiloco_daemon.limits.files import load_kept, page_port, save_record
from p2pdiloco_daemon.limits.requests import after_request, control_of
from p2pdiloco_daemon.limits.sensors import is_on_battery, this_machine
from p2pdiloco_daemon.status.control import ACTION_HEADER, Control
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE

ANSWER_S = 60.0
"""A node that has just paused answers after a new start of Python, perhaps while swapping."""
NOTE_S = 5.0
"""A node notes its port right after it has locked its directory."""
RETRY_S = 0.2
_ANSWER_BYTES_MAX = 4 << 20


@dataclass(frozen=True, slots=True)
class Target:
    """A running node has a port; any other has a directory."""

    port: int | None = None
    directory: Path | None = None

    def __str__(self) -> str:
        return (
            f"the node in {self.directory}" if self.directory else f"the node on port {self.port}"
        )

    def ask(self, action: str, fields: Mapping[str, object]) -> Control:
        """Raises UserError for a refusal, and StoreError if it cannot be stored."""
        if self.port is not None:
            return _ask_running(self.port, action, fields)
        assert self.directory
        return _ask_stored(self.directory, action, fields)


def add_target_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        "--port",
        type=port_number,
        help="port of the node's status page (default: the node joined last, or if that is not "
        f"running, one on port {STATUS_PORT})",
    )
    group.add_argument(
        "--dir", type=directory_path, help="directory of the node, which need not be running"
    )


def find_target(arguments: argparse.Namespace) -> Target:
    if arguments.port is not None:
        return Target(port=arguments.port)
    if arguments.dir is not None:
        return _in_directory(arguments.dir)
    try:
        last = _in_directory(last_node())
    except DirectoryInUseError:
        raise
    except UserError:
        if _has_node(STATUS_PORT):
            return Target(port=STATUS_PORT)
        raise
    return Target(port=STATUS_PORT) if last.port is None and _has_node(STATUS_PORT) else last


def exit_code(control: Control) -> int:
    """Says what could not be saved."""
    if control.problem:
        print(f"p2pdiloco: {control.problem}", file=sys.stderr)
    return 1 if control.problem else 0


def _in_directory(directory: Path) -> Target:
    if not (directory / JOIN_FILE).exists():
        raise UserError(f"there is no node in {directory}; name its directory with --dir")
    deadline = time.monotonic() + NOTE_S
    while time.monotonic() < deadline:
        with suppress(DirectoryInUseError):
            lock_directory(directory).close()
            return Target(directory=directory)
        if port := page_port(directory):
            return Target(port, directory)
        time.sleep(RETRY_S)
    raise DirectoryInUseError(
        f"the node in {directory} has not noted its port: its disk is full, or it runs an older "
        "p2pdiloco; name the port of its status page with --port"
    )


def _ask_stored(directory: Path, action: str, fields: Mapping[str, object]) -> Control:
    with lock_directory(directory):
        kept, machine = load_kept(directory), this_machine()
        now = Situation(now=time.time(), is_on_battery=bool(is_on_battery()), usage=kept.usage)
        record = replace(kept.record, standing=lapsed(kept.record.standing, now))
        record = after_request(record, action, fields, now, machine)
        if record != kept.record:
            save_record(directory, record)
    threads = record.limits.threads or spare_threads(machine.num_cores)
    return control_of(replace(record, ended=None), now, threads)  # as at its next start


def _has_node(port: int) -> bool:
    with suppress(OSError, HTTPException, ValueError, RecursionError):
        match _exchange(port, "/api/status", None, NOTE_S):
            case 200, {"peer_id": str(), "learner": dict()}:
                return True
    return False


def _ask_running(port: int, action: str, fields: Mapping[str, object]) -> Control:
    advice = "name the port of the node's status page with --port, or its directory with --dir"
    try:
        match _post(port, f"/api/{action}", json.dumps(fields)):
            case 200, {"limits": dict()} as document:
                return TypeAdapter(Control).validate_python(document)
            case 400, {"error": str(words)}:
                raise UserError("".join(c if c.isprintable() else " " for c in words))
            case 404, {"error": str()}:
                raise UserError(
                    f"port {port} belongs to a first peer or to an older p2pdiloco, which cannot "
                    f"be paused or limited; {advice}"
                )
    except TimeoutError as error:
        raise UserError(
            f"the program on port {port} said nothing for {ANSWER_S:.0f} s; it hangs, or the "
            "machine is overloaded; look at its log"
        ) from error
    except OSError as error:
        raise UserError(f"no node answers on port {port} of this machine; {advice}") from error
    except (HTTPException, ValueError, RecursionError):
        pass
    raise UserError(f"port {port} of this machine belongs to another program; {advice}")


def _post(port: int, path: str, body: str) -> tuple[int, object]:
    with suppress(ConnectionResetError):  # A node that pauses or starts drops unread requests.
        return _exchange(port, path, body, ANSWER_S)
    return _exchange(port, path, body, ANSWER_S)


def _exchange(port: int, path: str, body: str | None, timeout_s: float) -> tuple[int, object]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout_s)) as connection:
        connection.request("GET" if body is None else "POST", path, body, {ACTION_HEADER: "1"})
        response = connection.getresponse()
        return response.status, json.loads(response.read(_ANSWER_BYTES_MAX))
