"""Finds the node that a command refers to, and sends it requests.

A running node gets them over HTTP on loopback. A request to a stopped node is stored in its
directory instead, and so is the request to save the model.

The node answers on the port of its status page, which it notes in its directory with the page's
token. Whatever else listens on a port never gets that token, and is not taken for the node.
"""

import json
import sys
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Annotated, Any

from p2pdiloco.display import printable
from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco_daemon.network.ports import port_number
from p2pdiloco_daemon.options.flags import Flag, Options
from p2pdiloco_daemon.options.shared import DIRECTORY, RUN, WHICH_RUN
from p2pdiloco_daemon.status.control import Control, LimitTexts, Pause, request_headers
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.storage.directories import keep_private
from p2pdiloco_daemon.storage.followed_runs import newest_node
from p2pdiloco_daemon.storage.layout import JOIN_FILE, SPEC_FILE
from p2pdiloco_daemon.storage.local_runs import Need, Purpose, choose_run, local_peers
from p2pdiloco_daemon.storage.ownership import refuse_relay
from p2pdiloco_daemon.storage.page_file import Page, running_page
from p2pdiloco_daemon.storage.save_request import SaveRequest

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


@dataclass(frozen=True, slots=True)
class Target:
    """The node that a command addresses. `page` is None unless the node is running."""

    directory: Path
    page: Page | None = None

    def __str__(self) -> str:
        return f"the node in {self.directory}"

    @property
    def is_owners(self) -> bool:
        """Whether the node is the run's bootstrap peer, which `join` has never started."""
        return not (self.directory / JOIN_FILE).exists()


@dataclass(frozen=True, kw_only=True)
class NodeChoice(Options):
    """The options of which one may choose the node that a command addresses."""

    run: Annotated[str | None, RUN] = None
    dir: Annotated[Path | None, DIRECTORY] = None
    port: Annotated[
        int | None,
        Flag(
            "the port of the status page of a node of yours",
            parse=port_number,
            section=WHICH_RUN,
            one_of=WHICH_RUN,
        ),
    ] = None


def find_target(choice: NodeChoice) -> Target:
    """Returns the node that `--port` or `--dir` names, or else that of the chosen run."""
    if choice.port is not None:
        return on_port(choice.port, ANSWER_S)
    if choice.dir is not None:
        refuse_relay(choice.dir)
        return in_directory(followed_from(choice.dir))
    # A node that trains goes first, but a bootstrap peer without a learner has limits too.
    prefers_learner = not choice.run and any(
        each.meets(Need.LEARNER) and (each.is_running or not each.is_removed)
        for each in local_peers()
    )
    run = choose_run(choice.run, Need.LEARNER if prefers_learner else Need.ANY, Purpose.CHANGE)
    peer = run.peer(Need.LEARNER) or run.peers[0]
    run.announce(peer)
    return in_directory(peer.directory)


def followed_from(directory: Path) -> Path:
    """Returns the node to which `join --follow` has moved on from here, unless this one runs."""
    newest = newest_node(directory)
    if newest == directory or running_page(directory):
        return directory
    print(f"that node has moved on to {printable(str(newest))}", file=sys.stderr)
    return newest


def on_port(port: int, timeout_s: float = STATUS_S) -> Target:
    """Returns this account's peer whose page is on `port`. Raises UserError if there is none.

    The page is asked for its directory without a token, and that directory must confirm the port.
    """
    directory = Path(str(_status(port, "", timeout_s).get("directory")))
    page = running_page(directory)
    if page is None or page.port != port:
        raise UserError(
            f"the page on port {port} is not that of a node which this account runs on this "
            f"machine; {_NAME_IT}"
        )
    return Target(directory, page)


def read_status(page: Page) -> JsonObject:
    """Returns the whole status document behind a page. Raises UserError."""
    return _status(page.port, page.token, STATUS_S)


def send_request(
    target: Target, action: str, fields: Mapping[str, object]
) -> tuple[Target, Control]:
    """Posts a request to the node, or stores it for the next start if the node is stopped.

    Returns the node, and its limits and pause after the request. Raises UserError if the request is
    refused, and StoreError if it cannot be stored.
    """
    deadline = time.monotonic() + NOTE_S
    while target.page is None:
        # Imported late, because asking a running node needs neither pydantic nor the storage.
        from p2pdiloco_daemon.limits.record import store_request

        # A locked directory means that a node is running there, so we wait for it to record its
        # port.
        with suppress(DirectoryInUseError):
            return target, store_request(target.directory, action, fields)
        if time.monotonic() > deadline:
            raise DirectoryInUseError(
                f"{target} has not recorded its port: another account runs it, or its disk is "
                "full; use its status page, or stop it with Ctrl-C and start it again"
            )
        time.sleep(RETRY_S)
        target = in_directory(target.directory)
    return target, _post(target.page, action, fields)


def exit_code(control: Control) -> int:
    """Prints the problem and returns 1 if the node's reply says that a save failed, or else 0."""
    if control.problem:
        print(f"p2pdiloco: {control.problem}", file=sys.stderr)
    return 1 if control.problem else 0


def in_directory(directory: Path) -> Target:
    """Returns the directory's node, with its page if it is running. Raises UserError if none."""
    if not any((directory / name).exists() for name in (JOIN_FILE, SPEC_FILE)):
        raise UserError(f"there is no node in {directory}; {_NAME_IT}")
    keep_private(directory)
    return Target(directory, running_page(directory))


def ask_to_save(node: Path) -> None:
    """Asks the peer in this directory, if it is running, to save its newest model, and waits."""
    request = SaveRequest(node)
    if request.is_possible:
        print("asking the running node to save its newest model ...", file=sys.stderr)
        if not request.ask():
            print("warning: it has not answered, and may hold a newer model", file=sys.stderr)


def _status(port: int, token: str, timeout_s: float) -> JsonObject:
    code, status = _request(port, token, "/api/status", None, timeout_s)
    if code != 200 or not isinstance(status, dict) or "peer_id" not in status:
        raise _not_a_node(port, "its answer is not a node's status", code)
    return status


def _post(page: Page, action: str, fields: Mapping[str, object]) -> Control:
    """Posts an action to a running node, and returns its limits and pause. Raises UserError."""
    port = page.port
    code, answer = _request(port, page.token, f"/api/{action}", json.dumps(fields), ANSWER_S)
    match code, answer:
        case 200, {"limits": dict(), "pause": dict() | None}:
            with suppress(TypeError):  # A field is missing or unknown.
                limits = LimitTexts(**answer["limits"])
                pause = answer["pause"] and Pause(**answer["pause"])
                return Control(**answer | {"limits": limits, "pause": pause})
        case 400, {"error": str(message)}:
            raise UserError(printable(message))
    raise _not_a_node(port, "its answer is not a node's", code)


def _request(
    port: int, token: str, path: str, body: str | None, timeout_s: float
) -> tuple[int, Any]:
    """Returns the HTTP status and the JSON of the answer. Raises UserError.

    The request is a GET if `body` is None, and otherwise a POST.
    """
    try:
        try:
            code, answer = _exchange(port, token, path, body, timeout_s)
        except ConnectionResetError:  # A node that pauses or starts drops unread requests.
            code, answer = _exchange(port, token, path, body, timeout_s)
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


def _exchange(
    port: int, token: str, path: str, body: str | None, timeout_s: float
) -> tuple[int, bytes]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout_s)) as connection:
        connection.request("GET" if body is None else "POST", path, body, request_headers(token))
        response = connection.getresponse()
        return response.status, response.read(_ANSWER_BYTES_MAX)


def _not_a_node(port: int, problem: str, code: int = 200) -> UserError:
    if code != 200:
        problem = f"it answers with HTTP {code}"
    return UserError(
        f"port {port} of this machine belongs to another program than p2pdiloco: {problem}; "
        f"{_NAME_IT}"
    )
