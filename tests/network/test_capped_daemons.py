"""`limit --upload` and `join --name` in a swarm of real daemons, watched at their interfaces."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from required_lab import required_lab

from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess, Daemon, NodeProcess, wait_until
from benchmarks.harness.network.homes_swarm import PACED
from benchmarks.harness.network.interface_watch import watching_interface
from benchmarks.harness.network.lab import Host, Lab
from p2pdiloco.bandwidth.upload_cap import WINDOW_S
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.loopback,
    pytest.mark.slow,
    pytest.mark.timeout(3600),
]

CAP = 2e6 / 8
SPEC = """
name = "capped"
[model.config]
model_type = "llama"
vocab_size = 256
hidden_size = 192
intermediate_size = 768
num_hidden_layers = 3
num_attention_heads = 2
tie_word_embeddings = true
[data]
sequence_length = 32
[inner]
batch_size = 2
"""
"""The state has 7 MB, nearly three times what the cap allows in 10 s."""


@pytest.fixture
def lab() -> Iterator[Lab]:
    with required_lab() as lab:
        yield lab


def say(to: Daemon, *arguments: str) -> str:
    """Runs a command on the daemon's machine, and returns its output."""
    command = [*to.machine.prefix, *cli_command(*arguments)]
    done = subprocess.run(
        [*command, "--dir", str(to.directory)],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        env=os.environ | {"HOME": str(to.directory.parent / "home"), "XDG_DATA_HOME": ""},
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def has_merged_more(node: NodeProcess, than: int) -> bool:
    status = node.status()
    return bool(status and status.get("tokens") and status["tokens"]["merged"] > than)


def seen_by(observer: NodeProcess, peer: str) -> JsonObject:
    return next((each for each in observer.get()["members"] if each["peer"] == peer), {})


def planned_uplink(node: NodeProcess) -> float:
    """In bytes per second; NaN until it is measured."""
    found = re.search(r"([\d.]+) Mbit/s", node.get()["plan"]["density_reason"])
    return float(found[1] if found else "nan") * 1e6 / 8


def test_capped_nodes_merge_and_serve_a_newcomer_below_their_caps(lab: Lab, tmp_path: Path) -> None:
    """All are capped, so whoever synchronizes is."""
    hosts = [lab.public(name) for name in ("kitchen", "town", "newcomer")]
    for host in hosts:
        host.send_single_packets()
    with ExitStack() as stack:

        def join(host: Host, *options: str) -> NodeProcess:
            node = NodeProcess(tmp_path / host.name, first.invite, 0, host, options, PACED)
            stack.callback(node.end)
            return node

        first = BootstrapProcess(tmp_path, lab.public("first"), spec=SPEC, launcher=PACED)
        stack.callback(first.end)
        home, town = join(hosts[0], "--name", "Zoë's PC"), join(hosts[1])
        for node in (home, town):
            wait_until("a merge", partial(has_merged_more, node, 0))
        peer = home.get()["peer_id"]
        wait_until("its name", lambda: seen_by(town, peer).get("name") == "Zoë's PC")
        wait_until("its name at the owner's", lambda: "Zoë's PC" in say(first, "members"))

        for node in (home, town):
            say(node, "limit", "--upload", "2mbit")
        watches = [stack.enter_context(watching_interface(host)) for host in hosts]
        wait_until("the plan to know the cap", lambda: planned_uplink(home) <= CAP)
        newcomer = join(hosts[2], "--upload", "2mbit")
        wait_until("the newcomer's merge", partial(has_merged_more, newcomer, 0))
        for node in (home, town):
            merged = node.get()["tokens"]["merged"]
            wait_until("another merge", partial(has_merged_more, node, merged))

        def peak() -> float:
            return max(watch.peak_bytes_per_s(WINDOW_S) for watch in watches)

        wait_until("half of the cap to be used for a whole window", lambda: peak() > CAP / 2)
        assert peak() <= CAP

        for node in (home, town):  # a plan follows the median uplink, where that is slower
            say(node, "limit", "--upload", "none")
        wait_until("the link's own speed", lambda: planned_uplink(home) > CAP)
        for node in (home, town, newcomer):
            assert node.get()["network"]["restarts"] == 0
            assert "Traceback" not in node.words()
