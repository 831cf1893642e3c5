"""The entry point: its list of commands, and its output in any locale."""

import io
import sys

import pytest

from p2pdiloco_daemon.cli.main import build_parser, escape_unencodable_output


def test_help_is_the_same_whether_or_not_the_commands_are_imported() -> None:
    assert build_parser(load=()).format_help() == build_parser().format_help()


def test_a_terminal_that_lacks_a_character_gets_an_escape_and_a_path_its_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    terminal = io.TextIOWrapper(written := io.BytesIO(), encoding="latin-1", write_through=True)
    monkeypatch.setattr(sys, "stdout", terminal)
    escape_unencodable_output()
    terminal.write("Jürgen 李 /caf\udce9")
    assert written.getvalue() == b"J\xfcrgen \\u674e /caf\xe9"
