"""An owner behind a forwarded port gets the model of a run in which it does not train."""

import json
import re
import select
import socket
import socketserver
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from swarm_processes import NUM_FRAGMENTS, SPEC, Daemon, NodeProcess, wait_until

from p2pdiloco_bootstrap.identity import Identity
from p2pdiloco_bootstrap.invite import parse_invite
from p2pdiloco_bootstrap.ports import probe_port
from p2pdiloco_daemon.cli.last_first_peer import remember_first_peer
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.first_peer.members_file import read_members

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

END_TOKENS = 6000
ENDING = f"{SPEC}[security]\nmembers_only = true\nrobust = true\n[end]\ntokens = {END_TOKENS}\n"


@contextmanager
def forwarding(port: int) -> Iterator[int]:
    """Yields a port that leads to `port`."""

    class Forward(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as inner:
                other = {inner: self.request, self.request: inner}
                while data := (end := select.select(other, [], [])[0][0]).recv(1 << 16):
                    other[end].sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forward) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def said(daemon: Daemon, pattern: str) -> str:
    def find() -> re.Match[str] | None:
        assert daemon.process.poll() is None, daemon.log.read_text()
        return re.search(f"^{pattern}\n", daemon.log.read_text(), re.MULTILINE)

    return wait_until(pattern, find)[1]


def exported(source: Path, target: Path, *options: str) -> bytes:
    assert main(["export", str(target), "--from", str(source), *options]) == 0
    return (target / "model.safetensors").read_bytes()


def test_the_first_peer_ends_with_the_model_its_score_and_the_tally(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "run.toml").write_text(ENDING)
    Identity.load_or_create(tmp_path / "run.key")
    directory, port = tmp_path / "boot", probe_port("127.0.0.1", 0)
    with forwarding(port) as outside, ExitStack() as stack:
        where = ["--dir", str(directory), "--listen", "127.0.0.1", "--port", str(port)]
        options = ["--announce", f"localhost:{outside}", "--status-port", "0"]
        first = Daemon(directory, ["bootstrap", str(tmp_path / "run.toml"), *where, *options])
        stack.callback(first.end)
        invite = said(first, r"(p2pdiloco:\S+)")
        [address] = parse_invite(invite, time.time()).bootstraps
        assert address.startswith(f"/dns/localhost/tcp/{outside}/p2p/")
        nodes = [NodeProcess(tmp_path / name, invite) for name in "ab"]
        for node in nodes:
            stack.callback(node.end)

        loss = float(said(first, r"the final model \(held-out loss (\S+)\): p2pdiloco export .*"))
        with urllib.request.urlopen(
            said(first, "the status page is at (.*)") + "api/status"
        ) as page:
            assert json.load(page)["state"] == "finished"
        assert loss < 5.5, "that of random bytes"
        assert address in (nodes[0].directory / "peers.json").read_text(), "read from the DHT"
        newest = exported(directory, tmp_path / "newest")
        assert newest == exported(nodes[0].directory, tmp_path / "member")
        best = exported(directory, tmp_path / "best", "--best")
        assert best == newest or "the best model (" in first.log.read_text()
        monkeypatch.setenv("HOME", str(tmp_path / "home"))
        monkeypatch.delenv("XDG_DATA_HOME", raising=False)
        remember_first_peer(directory)  # a supervised one does not do that itself
        assert main(["export", str(tmp_path / "found"), "--best"]) == 0
        first.leave()
        assert first.process.poll() == 0 and first.left_nothing()

    run = read_members(directory)
    assert run and run.is_finished and len(run.versions) == NUM_FRAGMENTS
    assert f"fragment versions: {', '.join(map(str, run.versions))}\n" in capsys.readouterr().out
    assert len(run.members) == 2 and all(m.invite and m.last_seen for m in run.members)
    assert sum(m.tokens_merged + 1 for m in run.members) >= run.tokens_merged >= END_TOKENS
