"""The owner's limits with real processes: they hold at the interface, and cut nobody off."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from required_lab import required_lab
from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.daemons import (
    PATIENCE_S,
    BootstrapProcess,
    NodeProcess,
    PagedDaemon,
    wait_until,
)
from benchmarks.harness.network.interface_watch import watching_interface
from benchmarks.harness.network.stand_in_relay import running_stand_in
from p2pdiloco.bandwidth.upload_cap import WINDOW_S
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_bootstrap.membership.relay_urls import RELAYS_VARIABLE
from p2pdiloco_daemon.limits.record import load_kept
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [pytest.mark.exhaustive, pytest.mark.loopback, pytest.mark.slow]


def test_the_limits_of_train_hold_for_its_node(tmp_path: Path) -> None:
    model, data = write_checkpoint(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl")
    words = [
        *("train", str(tmp_path / "sums.toml"), f"--model={model}", f"--data={data}"),
        *("--wait-for=2", "--epochs=1000", "--rank=128", "--no-evaluate"),
        *("--upload=1mbit", "--traffic=1GB/month", "--writes=20GB/day"),
    ]
    with required_lab() as lab, ExitStack() as stack:
        home = lab.public("owner")
        home.send_single_packets()
        watch = stack.enter_context(watching_interface(home))
        owner = PagedDaemon(tmp_path / "owner", words, home)
        stack.callback(owner.end)
        invite = owner.line_starting(PREFIX)
        ready = owner.until("its learner", lambda s: any(each["ready"] for each in s["members"]))
        node = Path(ready["directory"])

        def limit(*flags: str) -> None:
            command = [*home.prefix, *cli_command("limit", *flags)]
            variables = {"HOME": str(tmp_path / "home"), "XDG_DATA_HOME": ""}
            subprocess.run(command, env=os.environ | variables, timeout=PATIENCE_S, check=True)

        def counted() -> int:
            return sum(load_kept(node).usage.values())

        assert ready["checkpoint"]["budget_bytes_per_day"] == 20e9
        friend = NodeProcess(tmp_path / "ann", invite, machine=lab.public("ann"))
        stack.callback(friend.end)
        friend.until("merges", lambda status: status["tokens"]["merged"] and counted() > 1e6)

        limit("--traffic=1MB/month", "--writes=40GB/day")
        status = owner.until("its pause", lambda status: status["state"] == "paused")
        assert status["checkpoint"]["budget_bytes_per_day"] == 40e9
        assert not status["network"]["connected"]
        friend.until(
            "the owner's node to leave", lambda s: sum(m["alive"] for m in s["members"]) == 1
        )
        wait_until(
            "the next save of the count",
            lambda: counted() == pytest.approx(sum(watch.samples[-1][2:]), rel=0.2),
        )

        owner.kill()
        owner = PagedDaemon(tmp_path / "again", [*words[:-3], "--upload=1mbit"], home)
        stack.callback(owner.end)
        owner.until("its pause", lambda status: status["control"]["pause"]["cause"] == "traffic")

        limit("--traffic=none")
        owner.until("its network", lambda status: status["network"]["connected"])
        for each in (owner, friend):
            each.until("both nodes", lambda s: sum(m["alive"] for m in s["members"]) == 2)
        assert watch.peak_bytes_per_s(WINDOW_S) <= 1e6 / 8
        assert "Traceback" not in owner.words()


def test_a_limited_bootstrap_peer_relays_for_members_without_tunnels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with required_lab() as lab, ExitStack() as stack:
        relays = stack.enter_context(running_stand_in(lab.public("relay")))
        monkeypatch.setenv(RELAYS_VARIABLE, ",".join(relays.urls))
        options = ["--upload=5mbit", "--wait-for=3"]
        owner = BootstrapProcess(tmp_path, lab.public("owner"), 8600, options=options)
        stack.callback(owner.end)
        friends = []
        for name in ("ann", "bob"):
            home = lab.behind_nat(name, symmetric=True)
            friend = NodeProcess(tmp_path / name, owner.invite, machine=home, options=["--no-upnp"])
            stack.callback(friend.end)
            friends.append(friend)
        for friend in friends:
            friend.until("the other", lambda s: sum(m["alive"] for m in s["members"]) == 2)
        assert "relays despite its limits" in owner.words()
