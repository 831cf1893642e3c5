"""Brief output has every warning and what is essential; the log file and `--verbose` have all."""

import subprocess
import sys
from functools import wraps
from pathlib import Path

import pytest

from p2pdiloco_daemon.cli import main
from p2pdiloco_daemon.cli.commands import COMMANDS, Command
from p2pdiloco_daemon.system.log_file import LOG_FILE
from p2pdiloco_daemon.system.private_text import LEFT_OUT
from p2pdiloco_daemon.system.terminal import is_brief

COMMAND = """
import logging, pathlib, sys
from p2pdiloco_daemon.system import log, log_file, terminal

terminal.choose_output(is_verbose=sys.argv[2] == "verbose")
log.configure_logging()
log_file.open_log_file(pathlib.Path(sys.argv[1]))
log_file.DRAIN_S = 60.0
logger = logging.getLogger("p2pdiloco_daemon.part")
logger.info("routine")
logger.info("essential", extra=terminal.ESSENTIAL)
logger.warning("logged")
logger.warning("logged")
logging.getLogger("a_library").warning("foreign")
terminal.say("said")
terminal.say(terminal.Detail("detail"))
terminal.say("long", brief="short")
terminal.warn("printed")
"""
QUOTES = """
import logging, pathlib, sys
from p2pdiloco_daemon.system import log, log_file, terminal
from p2pdiloco_daemon.system.private_text import private
from p2pdiloco_daemon.system.processes.command import enable_events

enable_events(sys.argv[2] == "supervised")
log.configure_logging()
log_file.open_log_file(pathlib.Path(sys.argv[1]))
log_file.DRAIN_S = 60.0
logging.warning("logged %s", private("ROW"))
terminal.say(f"said {private('ROW')}")
terminal.warn(f"printed {private('ROW')}")
"""
REPEATS = """
import errno, logging, os, pathlib, sys
from p2pdiloco_daemon.storage.files import disk_access, logging_store_errors
from p2pdiloco_daemon.system import log, terminal

terminal.choose_output(is_verbose=False)
log.configure_logging()
for index, code in enumerate([errno.ENOSPC, errno.ENOSPC, errno.EIO]):
    with logging_store_errors(), disk_access(pathlib.Path(sys.argv[1], f"{index}.merge")):
        raise OSError(code, os.strerror(code))
    logging.warning("the event loop stood still for %.2f s", 0.3 + index)
"""
EVERYTHING = [
    "routine",
    "essential",
    "logged",
    "logged",
    "foreign",
    "said",
    "detail",
    "long",
    "printed",
]


def last_words(text: str) -> list[str]:
    return [line.split()[-1] for line in text.splitlines()]


@pytest.mark.parametrize(
    ("mode", "printed"),
    [
        ("brief", ["essential", "logged", "foreign", "said", "short", "printed"]),
        ("verbose", EVERYTHING),
    ],
)
def test_what_is_printed_and_what_is_kept(tmp_path: Path, mode: str, printed: list[str]) -> None:
    command = [sys.executable, "-c", COMMAND, str(tmp_path), mode]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    assert last_words(output) == printed
    assert last_words((tmp_path / LOG_FILE).read_text()) == EVERYTHING


@pytest.mark.parametrize(("mode", "printed"), [("typed", "ROW"), ("supervised", LEFT_OUT)])
def test_a_row_reaches_a_person_but_neither_the_log_nor_a_supervisor(
    tmp_path: Path, mode: str, printed: str
) -> None:
    command = [sys.executable, "-c", QUOTES, str(tmp_path), mode]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    assert output.count(f" {printed}\n") == 3
    assert (tmp_path / LOG_FILE).read_text().count(f" {LEFT_OUT}\n") == 3


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("train", True),
        ("join", True),
        ("train -v", False),
        ("join --verbose", False),
        ("join --supervisor-fd 0", False),
        ("bootstrap run.toml", False),
        ("check run.toml", False),
    ],
)
def test_only_train_and_join_as_people_type_them_are_brief(
    line: str, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = line.split()
    stand_in = wraps(COMMANDS[words[0]].function)(lambda _: 0)
    monkeypatch.setattr(Command, "function", staticmethod(stand_in))
    main._run(words)
    assert is_brief() == expected


def test_a_full_disk_or_a_busy_machine_is_told_once(tmp_path: Path) -> None:
    command = [sys.executable, "-c", REPEATS, str(tmp_path / "absent")]
    lines = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True).splitlines()
    assert len(lines) == 3
    assert "No space left" in lines[0]
    assert "stood still" in lines[1]
    assert "Input/output error" in lines[2]


def test_a_librarys_progress_bar_leaves_no_line_behind() -> None:
    script = (
        "from p2pdiloco_daemon.system.libraries import erase_finished_bars; erase_finished_bars()\n"
        "from tqdm.auto import tqdm; list(tqdm(range(3), desc='Loading weights'))"
    )
    output = subprocess.check_output([sys.executable, "-c", script], stderr=subprocess.STDOUT)
    assert b"Loading weights" in output and b"\n" not in output
