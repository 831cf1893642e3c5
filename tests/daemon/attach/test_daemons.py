import subprocess
import sys

from p2pdiloco_daemon.attach.daemons import WARNINGS_MAX, OwnDaemon

LOGGING = """
import logging
from p2pdiloco_daemon.system.log import configure_logging

def say(when):
    for level in ("info", "warning", "error", "critical"):
        getattr(logging.getLogger("p2pdiloco"), level)(f"{level} {when}")

configure_logging()
say("before")
import hivemind
say("after")
"""


def test_a_daemon_names_its_error_and_each_kind_of_warning_once() -> None:
    daemon = OwnDaemon(["join", "--prot", "1"])
    while (reason := daemon.why_ended()) is None:
        daemon._reader.join()
    assert "unrecognized arguments: --prot" in reason and "join_options" in reason
    for number in range(3):
        daemon._take(f"10:00:0{number} INFO fragment {number} merged")
        daemon._take(f"10:00:0{number} WARNING Cannot use /d/{number}.merge: No space left")
    assert daemon.take_warnings() == ["Cannot use /d/0.merge: No space left"]
    for length in range(2 * WARNINGS_MAX):
        daemon._take(f"10:00:09 WARNING {'x' * length}")
    assert len(daemon.take_warnings()) == WARNINGS_MAX - 1


def test_warnings_are_recognized_as_a_daemon_logs_them_with_and_without_hivemind() -> None:
    daemon = OwnDaemon(["--version"])
    while daemon.why_ended() is None:
        daemon._reader.join()
    logged = subprocess.run([sys.executable, "-c", LOGGING], capture_output=True, check=True)
    for line in logged.stderr.decode().splitlines():
        daemon._take(line)
    levels = ("warning", "error", "critical")
    expected = [f"{level} {when}" for when in ("before", "after") for level in levels]
    assert daemon.take_warnings() == expected
