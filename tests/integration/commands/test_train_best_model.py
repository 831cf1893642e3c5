"""The real `train` judges long chats on enough of them."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.finetuning.long_chats import write_workload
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
