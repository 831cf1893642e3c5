"""`doctor --device` finds nothing wrong with a card, in the precision that suits it."""

import json
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from costly_cases import exhaustive

from benchmarks.harness.daemons import PATIENCE_S
from benchmarks.harness.null_gpu.cards import CARDS, environment
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.doctor import device_check

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("card", "precision"), [("4060", "bf16"), exhaustive("2060", "fp16")])
def test_every_part_agrees_with_the_cpu(
    card: str,
    precision: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    small = replace(device_check.TRY_DEVICE, module="tests.cuda.small_doctor")
    monkeypatch.setattr(device_check, "TRY_DEVICE", small)
    for limit in ("PART_S", "TOTAL_S"):
        monkeypatch.setattr(device_check, limit, PATIENCE_S)
    monkeypatch.chdir(tmp_path)
    with patch.dict(os.environ, environment(CARDS[card])):
        main(["doctor", "--device", "--json", "--dir", str(tmp_path / "node")])
    report = (tmp_path / "p2pdiloco-device.txt").read_text()
    findings = {each["check"]: each for each in json.loads(capsys.readouterr().out)["findings"]}
    assert list(findings) == ["torch", *device_check.PARTS], report
    assert {each["level"] for each in findings.values()} == {"ok"}, report
    assert "Null GPU" in findings["torch"]["text"]
    assert findings["chat"]["text"].startswith(precision)
