"""`train --task dpo` goes from pairs to an export, and on from that adapter."""

import json
import re
from pathlib import Path

import pytest
from costly_cases import exhaustive
from tiny_checkpoint import write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, PagedDaemon, free_port
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


@pytest.mark.parametrize("num_rounds", [1, exhaustive(2)])
def test_a_preference_is_learnt_and_reversed_in_a_second_round(
    tmp_path: Path, num_rounds: int
) -> None:
    model = write_checkpoint(tmp_path / "base")
    for chosen, rejected in (("yes", "no"), ("no", "yes"))[:num_rounds]:
        rows = [{"prompt": f"{i}?", "chosen": chosen, "rejected": rejected} for i in range(250)]
        (data := tmp_path / f"{chosen}.json").write_text(json.dumps(rows))
        what = ["--task", "dpo", "--model", str(model), "--data", str(data), "--epochs", "1"]
        where = ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0"]
        words = ["train", str(tmp_path / f"{chosen}.toml"), *what, *where, "--no-upnp"]
        owner = PagedDaemon(tmp_path / chosen, words)
        try:
            directory = owner.until("its page", lambda status: status["directory"])["directory"]
            assert owner.process.wait(PATIENCE_S) == 0, owner.words()
        finally:
            owner.end()
        assert re.search(r"preference accuracy: 50\.0% before.*100\.0% after", owner.words()), (
            owner.words()
        )
        assert "nats per pair" in (tmp_path / f"{chosen}-model/README.md").read_text()
        model = tmp_path / f"{chosen}-adapter"
        assert main(["export", str(model), "--from", directory, "--adapter"]) == 0
