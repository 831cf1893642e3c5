"""`train`, `doctor` and `join` in homes behind NATs, with no flag for the network."""

import json
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from required_lab import required_lab
from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon
from benchmarks.harness.network.lab import Host
from benchmarks.harness.network.stand_in_relay import running_stand_in
from p2pdiloco_bootstrap.membership.invite import PREFIX, read_invite
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.cli.doctor import CONNECTION_REPORT
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


def doctor(host: Host, folder: Path, *words: str) -> dict[str, Any]:
    done = subprocess.run(
        [*host.prefix, *cli_command("doctor", *words, "--json", "--connection-report")],
        env=os.environ | {"HOME": str(folder), "XDG_DATA_HOME": ""},
        cwd=folder,
        capture_output=True,
        timeout=PATIENCE_S,
    )
    assert done.stdout, done.stderr
    return {each["check"]: each for each in json.loads(done.stdout)["findings"]}


def test_friends_fine_tune_together_although_one_stays_relayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, data = write_checkpoint(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    words = ["train", str(tmp_path / "sums.toml"), "--model", str(model), "--data", str(data)]
    with required_lab() as lab, ExitStack() as stack:
        relay = stack.enter_context(running_stand_in(lab.public("relay")))
        monkeypatch.setenv(RELAYS_VARIABLE, ",".join(relay.urls))
        homes = {name: lab.behind_nat(name, symmetric=name == "cyd") for name in ("ann", "cyd")}
        owner = PagedDaemon(
            tmp_path / "owner",
            [*words, "--wait-for", "3", "--epochs", "1000"],
            lab.behind_nat("me"),
        )
        stack.callback(owner.end)
        invite = owner.line_starting(PREFIX)
        assert read_invite(invite).relays == relay.urls
        assert "anybody; a relay has answered" in owner.line_starting("who can use it")
        owner.line_starting("reached at ")  # The run is signed.
        assert "sees addresses and volumes" in owner.words()

        found = doctor(homes["ann"], tmp_path, invite)
        assert found["bootstrap peer"]["level"] == found["tunnel"]["level"] == "ok"
        assert found["paths"]["details"][0].endswith("direct, by tunnel")
        assert "Mbit/s" in found["upload"]["text"]
        found = doctor(homes["cyd"], tmp_path, invite)
        assert found["paths"]["level"] == "warning" and "symmetric" in found["paths"]["text"]
        assert found["upload"]["text"] == "no probe is sent through a free relay"
        report = (tmp_path / CONNECTION_REPORT).read_text()
        assert "1 relayed" in report and relay.host.address not in report

        ann = NodeProcess(tmp_path / "ann", invite, machine=homes["ann"])
        stack.callback(ann.end)
        cyd = NodeProcess(tmp_path / "cyd", invite, machine=homes["cyd"])
        stack.callback(cyd.end)

        status = cyd.until("the advice", lambda s: "p2pdiloco relay INVITE" in str(s["findings"]))
        assert {path["kind"] for path in status["network"]["paths"]} == {"relayed"}
        assert "probe" not in status["traffic"]["by_kind"]
        assert status["traffic"]["relay_limit"].endswith("4 Mbit/s through a free relay")
        found = doctor(homes["cyd"], tmp_path, "--dir", str(cyd.directory))
        assert "2 relayed" in found["paths"]["text"] and "by tunnel" in found["reach"]["text"]

        status = owner.until("merges", lambda status: status["completion"]["tokens_merged"])
        assert main(["finish", "--dir", status["directory"]]) == 0
        assert [each.process.wait(PATIENCE_S) for each in (owner, ann, cyd)] == [0, 0, 0]
        assert (tmp_path / "sums-model").is_dir()

        found = doctor(homes["ann"], tmp_path, invite)
        assert "it is off, or has no tunnel" in found["paths"]["details"][0]
