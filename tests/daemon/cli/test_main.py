"""The entry point: its output in any locale."""

import io
import sys

import pytest

from p2pdiloco_daemon.cli.startup import escape_unencodable_output


def test_a_terminal_that_lacks_a_character_gets_an_escape_and_a_path_its_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    terminal = io.TextIOWrapper(written := io.BytesIO(), encoding="latin-1", write_through=True)
    monkeypatch.setattr(sys, "stdout", terminal)
    escape_unencodable_output()
    terminal.write("Jürgen 李 /caf\udce9")
    assert written.getvalue() == b"J\xfcrgen \\u674e /caf\xe9"
