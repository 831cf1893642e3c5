"""Real runs end in order, and their owner gets the model without training."""

import json
import re
import select
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from benchmarks.harness.daemons import (
    PATIENCE_S,
    BootstrapProcess,
    Daemon,
    NodeProcess,
    PagedDaemon,
    wait_until,
)
from benchmarks.harness.small_run import FIXED_ROUNDS, NUM_FRAGMENTS, SPEC
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import parse_invite
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.curves import curves_path
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import read_members
from p2pdiloco_daemon.storage.directories import remember_bootstrap_peer

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

ENDING = f"{SPEC}[end]\nepochs = 100\n"
"""The test brings the end forward once it has seen enough."""
RL_SPEC = (
    FIXED_ROUNDS.replace("inner_steps = 8", "inner_steps = 3")
    .replace("num_fragments = 3", "num_fragments = 1")
    .replace("sequence_length = 32", "sequence_length = 64")
    + "[rl]\nnum_groups = 4\ngroup_size = 4\n"
)
AMENDED_RATE = 0.001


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


def finished(node: NodeProcess, model: str = "the final model") -> Path:
    """Waits for `join` to exit by itself, and returns the directory that it says to export."""
    node.children()
    assert node.process.wait(PATIENCE_S) == 0, node.words()
    assert node.left_nothing() and "Traceback" not in node.words()
    return Path(re.findall(f"export {model}: .* --from (.*)", node.words())[-1])


def tokens_merged(node: NodeProcess) -> int:
    status = node.status()
    return status["completion"]["tokens_merged"] if status and status["completion"] else 0


def steps_at_amended_rate(node: NodeProcess, restarts: int = 0) -> bool:
    status = node.status()
    learner = status["learner"] if status else None
    if not learner or (learner["state"], learner["restarts"]) != ("training", restarts):
        return False
    factors = (1.0, 1.1, 1.2)  # of `scaling.rate_factor`, for up to three members
    return round(learner["learning_rate"] / AMENDED_RATE, 6) in factors


def rolls_out(node: NodeProcess) -> bool:
    status = node.status()
    stages = status["dispatching"]["trajectories"] if status else {}
    return bool(stages.get("generating") or stages.get("waiting"))


@pytest.mark.exhaustive
def test_a_run_ends_with_one_model_whoever_is_killed_or_comes_late(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (tmp_path / "run.toml").write_text(ENDING)
    Identity.load_or_create(tmp_path / "run.key")
    directory, port = tmp_path / "boot", probe_port("127.0.0.1", 0)
    with forwarding(port) as outside, ExitStack() as stack:

        def start_bootstrap_peer() -> PagedDaemon:
            directory.with_suffix(".log").unlink(missing_ok=True)
            where = ["--dir", str(directory), "--listen", "127.0.0.1", "--port", str(port)]
            options = ["--announce", f"localhost:{outside}", "--status-port", "0"]
            words = ["bootstrap", str(tmp_path / "run.toml"), *where, *options]
            first = PagedDaemon(directory, words)
            stack.callback(first.end)
            return first

        def join(name: str) -> NodeProcess:
            node = NodeProcess(tmp_path / name, invite)
            stack.callback(node.end)
            return node

        first = start_bootstrap_peer()
        invite = said(first, r"(p2pdiloco:\S+)")
        [address] = parse_invite(invite, time.time()).bootstraps
        assert address.startswith(f"/dns/localhost/tcp/{outside}/p2p/")
        steady, killed = join("steady"), join("killed")
        wait_until("merges", lambda: tokens_merged(steady))
        killed.end()
        first.end()
        first = start_bootstrap_peer()
        first.line_starting("reached at ")
        assert main(["amend", "--dir", str(directory), "--inner-lr", str(AMENDED_RATE)]) == 0
        late = join("late")
        wait_until("the amended rate", lambda: all(map(steps_at_amended_rate, (steady, late))))
        steady.learner().kill()
        wait_until("a new learner at that rate", lambda: steps_at_amended_rate(steady, restarts=1))
        end_tokens = wait_until("a status", lambda: tokens_merged(steady)) + 5000
        assert main(["amend", "--dir", str(directory), "--end-tokens", str(end_tokens)]) == 0
        members = [finished(late), finished(steady)]
        members.append(finished(join("killed")))  # from the bootstrap peer alone

        final = r"the final model \(held-out loss (\S+), on \d+ examples?\): p2pdiloco export .*"
        loss = float(said(first, final))
        status = first.get()
        assert (status["state"], status["completion"]["percent"]) == ("finished", 100)
        assert loss < 5.5, "that of random bytes"
        scores = status["overview"]["evaluation"]
        assert scores["curve"][0] == [0, scores["base_loss"]] and len(scores["samples"]) == 3
        assert f"starts at held-out loss {scores['base_loss']:.4f}" in first.log.read_text()
        assert f"before training, {loss:.4f} after" in steady.words(), "the owner's scores"
        assert address in (steady.directory / "peers.json").read_text(), "read from the DHT"
        newest = exported(directory, tmp_path / "newest")
        assert all(exported(each, each.with_suffix(".model")) == newest for each in members)
        best = exported(directory, tmp_path / "best", "--best")
        assert best == newest or "the best model (" in first.log.read_text()
        monkeypatch.setenv("HOME", str(tmp_path / "home"))
        monkeypatch.delenv("XDG_DATA_HOME", raising=False)
        remember_bootstrap_peer(directory)  # a supervised one does not do that itself
        assert main(["export", str(tmp_path / "found"), "--best"]) == 0
        first.leave()
        assert first.process.poll() == 0 and first.left_nothing()

    run = read_members(directory)
    assert run and run.is_finished and len(run.versions) == NUM_FRAGMENTS
    assert f"fragment versions: {', '.join(map(str, run.versions))}\n" in capsys.readouterr().out
    assert len(run.members) == 3 and all(m.invite and m.last_seen for m in run.members)
    assert sum(m.tokens_merged + 1 for m in run.members) >= run.tokens_merged >= end_tokens
    curves = EventAccumulator(str(curves_path(directory))).Reload()
    final = curves.Scalars("loss/held_out")[-1]
    assert (final.step, final.value) == (run.tokens_merged, pytest.approx(loss, abs=1e-4))


@pytest.mark.exhaustive
def test_an_rl_run_ends_with_rollouts_in_flight(tmp_path: Path) -> None:
    with ExitStack() as stack:
        first = BootstrapProcess(tmp_path, spec=RL_SPEC)
        stack.callback(first.end)
        nodes = [NodeProcess(tmp_path / name, first.invite) for name in "ab"]
        for node in nodes:
            stack.callback(node.end)
        wait_until("merges", lambda: all(node.sees(2) and tokens_merged(node) for node in nodes))
        for node in nodes:
            wait_until("a rollout worker", node.rollout_worker).suspend()  # so no step can end
        wait_until("rollouts in flight", lambda: any(map(rolls_out, nodes)))
        assert main(["finish", "--dir", str(first.directory)]) == 0
        directories = [*map(finished, nodes), first.directory]
        said(first, "(the final model): p2pdiloco export .*")
    assert len({exported(each, each.with_suffix(".model")) for each in directories}) == 1


@pytest.mark.exhaustive
def test_a_run_without_an_end_deals_its_shards_exports_an_average_and_cools_down(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (text := tmp_path / "text.txt").write_text(" ".join(map(str, range(700_000))))
    spec = SPEC.replace("[data]", f'[data]\npaths = ["{text}"]\ntokenizer = "bytes"')
    with ExitStack() as stack:
        stack.callback((first := BootstrapProcess(tmp_path, spec=spec)).end)
        nodes = [NodeProcess(tmp_path / name, first.invite) for name in ("ann", "bob")]
        for node in nodes:
            stack.callback(node.end)
        for directory in (first.directory, nodes[0].directory):
            wait_until("an average", lambda d=directory: any(d.glob("fragments/*/average")))
        enough = wait_until("merges", lambda: tokens_merged(nodes[0])) + 5000
        wait_until("more merges", lambda: tokens_merged(nodes[0]) > enough)
        average = exported(first.directory, tmp_path / "average")
        assert "it is the average of recent" in capsys.readouterr().out
        # The bootstrap peer's count is seconds old, so a share of this short run may be over.
        assert main(["finish", "--cool-down", "50k", "--dir", str(first.directory)]) == 0
        assert "at the members' present speed" in capsys.readouterr().out
        final = [exported(finished(node), node.directory.with_suffix(".model")) for node in nodes]
        assert len({*final}) == 1 and average not in final
        assert "it is the run's result" in capsys.readouterr().out
        assert exported(nodes[0].directory, tmp_path / "newest", "--newest") == final[0]
    for node in nodes:
        read = json.loads((node.directory / "node.json").read_text())["core"]["read"]
        assert 1 <= len(read) // 2 <= 6, "about one span for each member"
