"""Another process sees each kind of pause, for as long as the node's process exists."""

from dataclasses import replace
from datetime import date, datetime, timedelta
from pathlib import Path

import pytest

from p2pdiloco.limits.decision import PauseState
from p2pdiloco.limits.settings import Limits
from p2pdiloco_daemon.limits.files import CONTROL_FILE, NEW_RECORD, save_record, save_usage
from p2pdiloco_daemon.limits.probe import LimitsProbe
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.system import sensors


@pytest.mark.parametrize("name", ["hours", "on_battery", "traffic"])
def test_a_limit_pauses_only_a_node_that_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    start, end = (datetime.now() + timedelta(hours=hours) for hours in (3, 4))
    texts = {"hours": f"{start:%H:%M}-{end:%H:%M}", "on_battery": "no", "traffic": "1GB/day"}
    monkeypatch.setattr(sensors, "is_on_battery", lambda: True)
    probe = LimitsProbe(tmp_path)
    with lock_directory(tmp_path):
        save_usage(tmp_path, {date.today() + timedelta(days): 10**10 for days in (0, 1)})
        assert not probe.is_paused()
        save_record(tmp_path, replace(NEW_RECORD, limits=Limits().changed({name: texts[name]})))
        assert probe.is_paused()
    assert not probe.is_paused()


def test_a_damaged_file_does_not_end_a_pause(tmp_path: Path) -> None:
    probe = LimitsProbe(tmp_path)
    with lock_directory(tmp_path):
        save_record(tmp_path, replace(NEW_RECORD, standing=PauseState(is_paused=True)))
        assert probe.is_paused()
        (tmp_path / CONTROL_FILE).write_text("{")
        assert probe.is_paused()


def test_a_node_that_does_not_fit_its_memory_holds_up_no_evaluation(tmp_path: Path) -> None:
    limits = Limits().changed({"memory": "1GB"})
    with lock_directory(tmp_path):
        standing = PauseState(needed_bytes=10**10)
        save_record(tmp_path, replace(NEW_RECORD, limits=limits, standing=standing))
        assert not LimitsProbe(tmp_path).is_paused()
