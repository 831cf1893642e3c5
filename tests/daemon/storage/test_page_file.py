"""A directory keeps its page's token, and gives it only for a peer that is running."""

import json
import socket
from pathlib import Path

import pytest

from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.page_file import PAGE_FILE, note_page, running_page
from p2pdiloco_daemon.system import log_file


def test_the_token_survives_a_restart_on_another_port(tmp_path: Path) -> None:
    first = note_page(tmp_path, 22100)
    note_page(tmp_path, 0)
    assert note_page(tmp_path, 9, pid=1).token == first.token
    (tmp_path / PAGE_FILE).unlink()
    assert note_page(tmp_path, 22100).token != first.token


@pytest.mark.parametrize("token", [None, "", "short", 7, "ä" * 32])
def test_a_note_without_a_valid_token_is_replaced_by_a_private_one(
    token: object, tmp_path: Path
) -> None:
    path = tmp_path / PAGE_FILE
    path.write_text(json.dumps({"pid": 1, "port": 8700, "token": token}))
    path.chmod(0o644)
    assert len(note_page(tmp_path, 8700).token) == 32
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_page_counts_only_while_its_process_holds_the_lock_and_listens(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with lock_directory(tmp_path):
            note_page(tmp_path, port, pid=1)
            assert running_page(tmp_path) is None
            page = note_page(tmp_path, port)
            assert running_page(tmp_path) == page
        assert running_page(tmp_path) is None
    with lock_directory(tmp_path):
        assert running_page(tmp_path) is None


def test_the_log_gets_the_bare_address(tmp_path: Path) -> None:
    page = note_page(tmp_path, 8700)
    log_file.open_log_file(tmp_path)
    log_file.write_to_log_file(f"{page} is at {page.url_with_token}")
    log_file.close_log_file()
    logged = (tmp_path / log_file.LOG_FILE).read_text()
    assert logged.endswith(f"is at {page.url}\n") and page.token not in logged
