"""All commands mean the same node, and those that ask a running one import little."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import control, doctor, service
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.member import claim as node_claim
from p2pdiloco_daemon.status.control import Control
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.page_file import PAGE_FILE, note_page
from p2pdiloco_daemon.workflows.export import model_choice
from tests.daemon.status.test_view import status

ASKING = ("status", "pause", "resume", "limit", "leave")
HEAVY = {"torch", "numpy", "transformers", "hivemind", "aiohttp", "pydantic", "cryptography"}
HEAVY |= {"prometheus_client", "rich.console", "p2pdiloco.spec", "p2pdiloco.node"}


class Page(HTTPServer):
    """A stand-in for a node's page, which counts the requests that act, and keeps their tokens."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.directory, self.port, self.num_actions = directory, self.server_address[1], 0
        self.tokens: set[str] = set()


class Handler(BaseHTTPRequestHandler):
    server: Page

    def do_GET(self) -> None:
        self._answer(status().to_json() | {"directory": str(self.server.directory)})

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.num_actions += 1
        self._answer(asdict(Control()))

    def _answer(self, document: object) -> None:
        self.server.tokens.update(self.headers["Authorization"].split()[1:])
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *arguments: object) -> None:
        pass


@contextmanager
def running(directory: Path) -> Iterator[Page]:
    with lock_directory(directory), Page(directory) as page:
        (directory / "join.json").write_text('{"run_id": "", "owner": "", "bootstraps": []}')
        note_page(directory, page.port)
        thread = threading.Thread(target=page.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield page
        finally:
            page.shutdown()
            thread.join()


@pytest.fixture(autouse=True)
def other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Page]:
    """A node that was started with --dir."""
    monkeypatch.setattr(directories, "data_directory", lambda: tmp_path / "data")
    monkeypatch.setattr(control, "is_listening", lambda port: False)
    with running(tmp_path / "other") as page:
        yield page


@pytest.fixture
def last(tmp_path: Path) -> Path:
    """The directory of the node joined last, which has stopped."""
    with running(tmp_path / "last") as page:
        directories.remember_last_node(page.directory)
    return page.directory


def assert_reached(page: Page, command: str, capsys: pytest.CaptureFixture[str]) -> None:
    if command == "status":
        assert main(["status", "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["directory"] == str(page.directory)
    else:
        assert (main([command]), page.num_actions) == (0, 1)


@pytest.mark.parametrize("command", ASKING)
def test_a_request_goes_to_the_node_joined_last(
    command: str, last: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with running(last) as page:
        assert_reached(page, command, capsys)


@pytest.mark.parametrize(
    ("words", "module", "first_use"),
    [
        (["join"], node_claim, "why_ended"),
        (["export", "model"], model_choice, "_require_model"),
        (["doctor"], doctor, "read_target"),
        (["service", "install"], service, "why_ended"),
    ],
)
def test_the_commands_that_read_a_directory_mean_that_node_too(
    words: list[str],
    module: object,
    first_use: str,
    last: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def stop(directory: Path, *_: object) -> None:
        raise UserError(str(directory))

    monkeypatch.setattr(module, first_use, stop)
    monkeypatch.chdir(last.parent)
    assert main([*words, "--unless-ended"] if words == ["join"] else words) == 2
    assert capsys.readouterr().err == f"p2pdiloco: {last}\n"


@pytest.mark.parametrize("command", ASKING)
def test_a_port_leads_to_the_node_whose_directory_confirms_it(command: str, other: Page) -> None:
    assert main([command, f"--port={other.port}"]) == 0
    assert other.tokens == {note_page(other.directory, other.port).token}


@pytest.mark.parametrize("command", ASKING)
@pytest.mark.parametrize("claimed", ["a stopped node", "a node on another port", "nothing"])
def test_a_page_that_only_claims_to_be_our_node_gets_no_token_and_is_not_believed(
    command: str, claimed: str, last: Path, other: Page, capsys: pytest.CaptureFixture[str]
) -> None:
    with running(last.with_name("ours")) as ours:
        with lock_directory(last):
            note_page(last, other.port)
        places = {"a stopped node": last, "a node on another port": ours.directory}
        other.directory = places.get(claimed, last / "missing")
        assert main([command, f"--port={other.port}"]) == 2
    said = capsys.readouterr()
    assert "not that of a node which this account runs" in said.err and not said.out
    assert not (other.tokens or other.num_actions or ours.num_actions)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another account")
@pytest.mark.parametrize("command", ASKING)
def test_the_node_of_another_account_is_left_alone(command: str, other: Page) -> None:
    for path in (other.directory, *other.directory.iterdir()):
        os.chown(path, 65534, 65534)
    assert main([command, f"--port={other.port}"]) == 2
    assert not (other.tokens or other.num_actions)


def test_a_stopped_node_is_not_mistaken_for_the_one_that_has_its_port_now(
    last: Path, other: Page, capsys: pytest.CaptureFixture[str]
) -> None:
    with lock_directory(last):
        note_page(last, other.port)
    for words in (["--dir", str(last)], []):
        assert main(["status", *words]) == 2
        assert f"{last} does not answer" in capsys.readouterr().err
        assert main(["pause", *words]) == 0
    assert load_record(last).standing.is_paused and not other.num_actions and not other.tokens


def imports_of(directory: Path, *words: str) -> set[str]:
    command = [sys.executable, "-X", "importtime", "-m", "p2pdiloco_daemon.cli.main", *words]
    done = subprocess.run(
        [*command, "--dir", str(directory)], capture_output=True, text=True, check=True
    )
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "argparse" in imported
    return imported


@pytest.mark.parametrize("words", [["--help"], ["status"], ["pause", "2h"], ["resume"]])
def test_the_quick_commands_import_nothing_heavy(words: list[str], other: Page) -> None:
    assert not imports_of(other.directory, *words) & HEAVY


def test_pausing_a_stopped_node_imports_only_what_its_files_need(last: Path) -> None:
    assert imports_of(last, "pause") & HEAVY <= {"numpy", "pydantic"}


@pytest.mark.parametrize("command", ASKING)
@pytest.mark.parametrize("noted", [{}, {"version": "99.0", "token": "ab" * 16}])
def test_a_command_tells_the_user_to_restart_a_node_of_another_version(
    command: str, noted: dict[str, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "node"
    with running(directory) as page:
        note = {"pid": os.getpid(), "port": page.port} | noted
        (directory / PAGE_FILE).write_text(json.dumps(note))
        for choice in (f"--dir={directory}", f"--port={page.port}"):
            assert main([command, choice]) == 2
            assert "runs another version" in capsys.readouterr().err
        assert not page.num_actions
    assert main(["pause", f"--dir={directory}"]) == 0
