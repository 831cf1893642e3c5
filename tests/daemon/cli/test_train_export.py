"""`train` ends although its export hangs in the score for the model card."""

import asyncio
import signal

from p2pdiloco_daemon.cli import train_export
from p2pdiloco_daemon.system.processes import watchdog


def test_an_export_that_hangs_after_it_has_written_is_ended(tmp_path, monkeypatch, capsys) -> None:
    for module, name in ((train_export, "POLL_S"), (watchdog, "POLL_S"), (watchdog, "STOPPED_S")):
        monkeypatch.setattr(module, name, 0.05)
    command = ["sh", "-c", 'touch "$0/README.md"; kill -STOP $$', str(tmp_path)]
    assert asyncio.run(train_export._call(command)) == -signal.SIGKILL
    assert f"the model is in {tmp_path}" in capsys.readouterr().out
