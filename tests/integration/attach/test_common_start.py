"""Scripts wait for each other through real daemons."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from attached import attach, train_until

from benchmarks.harness.daemons import PATIENCE_S, wait_until
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli.main import main

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


@pytest.mark.exhaustive
def test_scripts_are_held_with_a_reason_until_the_owner_starts_the_run(tmp_path: Path) -> None:
    models, said = [torch.nn.Linear(8, 8) for _ in range(2)], ([], [])
    first = ["--dir", str(tmp_path / "first")]
    options = [*first, "--listen", "127.0.0.1", "--port", "0", "--status-port", "0"]

    def told(who: int, words: str) -> str | None:
        return next((line for line in said[who] if words in line), None)

    with ThreadPoolExecutor() as threads:

        def call(who: int, **arguments: object) -> object:
            place = {"directory": tmp_path / str(who), "say": said[who].append}
            return threads.submit(attach, models[who], **place, **arguments)

        calls = [call(0, start=tmp_path / "run.toml", wait_for=3, bootstrap_options=options)]
        try:
            wait_until("one waits", lambda: told(0, "1 of 3 members is ready; 2 have"), PATIENCE_S)
            calls.append(call(1, invite=told(0, "the invite to").split()[-1]))
            wait_until("both wait", lambda: told(0, "2 of 3") and told(1, "2 of 3"), PATIENCE_S)
            assert not any(each.done() for each in calls)
        finally:
            assert main(["start", *first]) == 0
        with calls[0].result() as owner, calls[1].result() as member:
            leader = member._membership.leader

            def step() -> None:
                for model, swarm in zip(models, (owner, member), strict=True):
                    model(torch.ones(2, 8))
                    model.bias.data += 0.001
                    swarm.step()

            train_until("a merge", lambda: leader.num_merges, step)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"invite": "p2pdiloco:a", "wait_for": 2}, "goes with start"),
        ({"start": "run.toml", "wait_for": 65}, "from 0 to 64, got 65"),
        ({"start": "run.toml", "wait_for": "2"}, "from 0 to 64, got '2'"),
    ],
)
def test_a_wrong_wait_for_is_refused(arguments: dict[str, object], words: str) -> None:
    with pytest.raises(UserError, match=words):
        attach(torch.nn.Linear(2, 2), **arguments)
