"""What a progress bar says."""

import os
import pty
import random
import subprocess
import sys
from contextlib import suppress

import pytest

from p2pdiloco_daemon.system import progress


def test_resumed_bytes_do_not_count_as_speed() -> None:
    now = 0.0
    meter = progress.Meter("Fetching", lambda: now)
    meter.update(70_000_000, 200_000_000)
    now = 20.0
    meter.update(80_000_000, 200_000_000)
    assert str(meter) == "40 % of 200.0 MB, 500.0 kB/s, 4 min left"


def test_a_stalled_download_says_so_and_promises_no_time() -> None:
    now = 0.0
    meter = progress.Meter("Fetching", lambda: now)
    meter.update(0, 200_000_000)
    now = 2.0
    meter.update(2_000_000, 200_000_000)
    now = 42.0
    assert str(meter) == "1 % of 200.0 MB, no progress for 40 s"
    assert (meter.per_s, meter.left_s) == (0, None)


@pytest.mark.parametrize("seed", range(5))
def test_no_figure_is_negative_or_absurd_however_the_counts_jump(seed: int) -> None:
    now, rng = 0.0, random.Random(seed)
    meter = progress.Meter("Fetching", lambda: now)
    for _ in range(500):
        now += rng.choice([0, 0.001, 0.5, 3, 1000])
        done = max(0, meter.done + rng.choice([0, 1, 10**6, -(10**5)]))
        meter.update(done, rng.choice([None, 0, 10**6, 10**12]))
        assert 0 <= (meter.percent or 0) <= 100 and (meter.per_s or 0) >= 0
        assert 0 <= (meter.left_s or 0) <= progress.LEFT_MAX_S
        assert "-" not in str(meter) and " 0 s" not in str(meter)


def test_slow_units_have_a_time_left_and_a_clock_while_the_count_stands_still() -> None:
    now = 0.0
    meter = progress.CountMeter("Evaluating", "example", lambda: now)
    assert str(meter) == "0 s so far"
    meter.update(10, 32)
    now = 40.0
    meter.update(11, 32)
    now = 75.0
    meter.update(11, 32)
    assert str(meter) == "11 of 32 examples, 14 min left, 1 min 15 s so far"


def test_the_known_units_of_a_later_part_do_not_count_as_speed() -> None:
    now = 0.0
    work = progress.CountFollower(lambda: now)
    for now, part, done in [(0, 0, 0), (40, 0, 4), (41, 1, 3)]:  # noqa: B007
        work.take(progress.Count("Evaluating", "example", done, 4, part, num_parts=2))
    assert str(work.meter) == "7 of 8 examples, 10 s left, 41 s so far"
    work.take(progress.Count("Writing"))
    assert str(work.meter) == "0 s so far"


def test_a_log_file_gets_plain_lines(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.0)
    with progress.progress_bar("Tokenizing") as update:
        update(1500, None)
    assert capsys.readouterr() == ("", "Tokenizing: 1.5 kB\n")


LIVE = """
from p2pdiloco_daemon.system.progress import live_line
with live_line() as show:
    print("is live:", show("[red]loss 2.5"))
    print("p2pdiloco:" + "x" * 300)
"""


def on_a_terminal(term: str) -> str:
    ours, theirs = pty.openpty()
    env = os.environ | {"TERM": term, "COLUMNS": "80"}
    with subprocess.Popen([sys.executable, "-c", LIVE], stdout=theirs, stderr=theirs, env=env):
        os.close(theirs)
        output = b""
        with open(ours, "rb", buffering=0) as terminal, suppress(OSError):
            while data := terminal.read(4096):
                output += data
    return output.decode()


def test_a_live_line_stays_below_whole_lines_and_leaves_the_cursor_alone() -> None:
    output = on_a_terminal("xterm")
    assert "is live: True" in output and f"p2pdiloco:{'x' * 300}\r\n[red]loss 2.5" in output
    assert "\x1b[?25l" not in output[output.index("\x1b[?25h") :]
    assert output.index("\x1b[?25h") < output.index("is live")


def test_a_dumb_terminal_has_no_live_line() -> None:
    assert on_a_terminal("dumb") == f"is live: False\r\np2pdiloco:{'x' * 300}\r\n"
