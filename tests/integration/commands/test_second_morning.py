"""An owner and a friend go on from a run, list their runs, and remove the first."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from three_runs import inputs_of

from benchmarks.harness.daemons import PATIENCE_S, wait_until
from benchmarks.harness.friends import Home, invites_of, until_exported, until_waiting
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(1200)]


def output_of(home: Home, *words: str, code: int = 0) -> str:
    environment = os.environ | {"HOME": str(home.folder / "home"), "XDG_DATA_HOME": ""}
    done = subprocess.run(
        cli_command(*words),
        env=environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert done.returncode == code, done.stderr
    return done.stdout


def runs_of(home: Home) -> dict[str, Any]:
    return {each["name"]: each for each in json.loads(output_of(home, "runs", "--json"))}


@pytest.mark.exhaustive
def test_a_run_goes_on_from_another_which_can_then_be_removed(tmp_path: Path) -> None:
    with ExitStack() as stack:
        owner = Home(tmp_path / "me", stack)
        home = Home(tmp_path / "anna", stack)
        first = owner.train(*inputs_of(owner, "sums"), "--lr=3e-3", "--invite=anna", "--wait-for=2")
        anna = home.join(invites_of(first)["anna"], "--follow")
        until_exported(first)
        until_waiting(anna)

        words = [str(owner.folder / "more.toml"), "--from=sums", "--wait-for=2"]
        second = owner.train(*words)
        assert list(invites_of(second)) == ["anna"]
        second.line_starting("sent to")
        assert "the data of sums is trained on again" in second.words()
        # She enters the run, which the owner then resumes at another port.
        wait_until("Anna to take the run", lambda: "joining the owner's run" in anna.words())
        second.process.send_signal(signal.SIGINT)
        assert second.process.wait(PATIENCE_S) == 130
        until_exported(owner.train(*words))
        until_waiting(anna, ["It has trained more, sums."])

        runs = runs_of(owner)
        assert list(runs) == list(runs_of(home)) == ["sums", "more"]
        assert runs["more"]["score"]["before"] == pytest.approx(
            runs["sums"]["score"]["after"], 1e-3
        )
        assert runs["more"]["model"] == runs["sums"]["model"]
        assert "inner.learning_rate" not in runs["more"]["settings"]
        bases = [node / "run-files/base/model.safetensors" for node in home.nodes]
        assert len(bases) == 2 and bases[0].samefile(bases[1])

        output_of(owner, "remove", "sums")
        output_of(home, "remove", "sums", code=2)
        output_of(home, "remove", "sums", "--force")
        assert list(runs_of(owner)) == list(runs_of(home)) == ["more"]
        output_of(home, "export", str(tmp_path / "annas-model"))

        output_of(home, "leave")
        anna.process.wait(PATIENCE_S)
        output_of(home, "remove", "more")
        anna = home.join("--follow")
        until_waiting(anna)
        until_exported(owner.train(str(owner.folder / "sums.toml"), "--wait-for=2"))
        assert list(runs_of(owner)) == ["more", "sums"]
