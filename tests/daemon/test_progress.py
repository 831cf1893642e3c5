"""What a progress bar says."""

import pytest

from p2pdiloco_daemon import progress


def test_resumed_bytes_do_not_count_as_speed() -> None:
    now = 0.0
    meter = progress.Meter("Fetching", lambda: now)
    meter.update(70_000_000, 200_000_000)
    now = 20.0
    meter.update(80_000_000, 200_000_000)
    assert str(meter) == "40 % of 200.0 MB, 500.0 kB/s, 4 min left"


def test_a_log_file_gets_plain_lines(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.0)
    with progress.progress_bar("Tokenizing") as update:
        update(1500, None)
    assert capsys.readouterr() == ("", "Tokenizing: 1.5 kB\n")
