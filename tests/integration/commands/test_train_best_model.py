"""The real `train` exports the best model of a run that overfits."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.finetuning.long_chats import write_workload
from p2pdiloco_daemon.cli.main import main
from tests.integration.commands.test_train import command, started

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_long_chats_that_overfit_are_judged_on_16_and_export_the_best_model(tmp_path: Path) -> None:
    more = ["--eval-data", str(tmp_path / "other.jsonl"), "--adapter", "none", "--lr", "0.005"]
    words = command(tmp_path, *more, "--epochs", "100", "--batch-size", "1", "--threads", "1")
    write_workload(tmp_path, num_chats=2, seed=0)  # replaces the command's model and chats
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        assert owner.process.wait(800) == 0, owner.words()
    told = re.search(r"clearly better \(held-out loss (\S+), on (\d+) examples\)", owner.words())
    assert told, owner.words()
    loss, count = told.groups()
    assert int(count) >= 16 and f" after, on {count} examples" in owner.words()
    card = (tmp_path / "sums-model" / "README.md").read_text()
    assert f"{loss} nats per token, on {count} examples" in card
    general = re.search(r"the best model shows .*forgetting[^:]*(: on .* after)", owner.words())
    assert general and general[1] in card


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_a_run_that_overfits_stops_early_and_exports_its_best_model(tmp_path: Path) -> None:
    """The held-out answers contradict the trained ones, so their loss rises."""
    more = ["--eval-data", str(tmp_path / "other.jsonl"), "--adapter", "none", "--lr", "1e-4"]
    words = command(tmp_path, *more, "--end-tokens", "80k", "--patience", "1")
    for name, answer in {"chats": "yes", "other": "zqxj"}.items():
        rows = (json.dumps({"question": f"{name} {n}?", "answer": answer}) for n in range(20))
        (tmp_path / f"{name}.jsonl").write_text("\n".join(rows))
    with ExitStack() as stack:
        owner = started(stack, tmp_path, "owner", words)
        status = owner.until("a curve", lambda s: len(s["overview"]["training_curve"]) > 2)
        assert owner.process.wait(600) == 0, owner.words()
    for told in ("stopping early", "was clearly better", "; exact match: 0.0% before"):
        assert told in owner.words()
    for which in ("best", "newest"):
        assert (
            main(["export", str(tmp_path / which), f"--{which}", "--from", status["directory"]])
            == 0
        )
    ours, best, newest = (
        (tmp_path / name / "model.safetensors").read_bytes()
        for name in ("sums-model", "best", "newest")
    )
    assert ours == best != newest
