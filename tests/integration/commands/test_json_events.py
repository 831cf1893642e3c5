"""A script runs `train` and `join` by their events, and scrapes no text."""

import json
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import PATIENCE_S
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.processes.command import cli_command
from tests.integration.commands.test_train import command


def test_a_refusal_is_an_event(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    words = ["join", "--json", f"--dir={tmp_path / 'none'}", "--listen=127.0.0.1:0", "--no-upnp"]
    assert main(words) == 2
    event = json.loads(capfd.readouterr().out)
    assert event["event"] == "error" and "there is no node" in event["message"]


@pytest.mark.exhaustive
@pytest.mark.loopback
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_events_lead_from_the_invite_to_the_result(tmp_path: Path) -> None:
    def environment(who: str) -> dict[str, str]:
        return os.environ | {"HOME": str(tmp_path / who), "XDG_DATA_HOME": str(tmp_path / who)}

    def start(who: str, *words: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            cli_command(*words, "--json"),
            env=environment(who),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stack.enter_context((tmp_path / f"{who}.log").open("w")),
        )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    with ExitStack() as stack:
        owner = start("owner", *command(tmp_path, "--invite=anna", "--wait-for=2", "--epochs=1"))
        invite = next(each for each in map(json.loads, owner.stdout) if each["event"] == "invite")
        assert invite["name"] == "anna"
        anna = start(
            "anna", "join", invite["invite"], "--listen=127.0.0.1:0", "--no-upnp", "--port=0"
        )
        ours, hers = ([json.loads(line) for line in each.stdout] for each in (owner, anna))
        assert (owner.wait(PATIENCE_S), anna.wait(PATIENCE_S)) == (0, 0)

    for events in (ours, hers):
        assert any(each["event"] == "progress" and each["tokens_merged"] for each in events)
    (our_end,), (her_end,) = (
        [e for e in events if e["event"] == "result"] for events in (ours, hers)
    )
    assert our_end["result"] == her_end["result"] and our_end["run"] == her_end["run"]
    assert our_end["result"]["after"] < our_end["result"]["before"]
    assert our_end["is_final"] and her_end["is_final"]
    assert Path(our_end["paths"]["model"], "model.safetensors").exists()
    assert "export --run sums --ollama sums" in (tmp_path / "anna.log").read_text()
    for who in ("owner", "anna"):
        status = subprocess.check_output(cli_command("status", "--json"), env=environment(who))
        assert json.loads(status)["result"] == our_end["result"]
