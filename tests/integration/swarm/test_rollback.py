"""The owner of a real run takes it back to an earlier model."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import PATIENCE_S, BootstrapProcess, NodeProcess, wait_until
from benchmarks.harness.swarm import Swarm
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.storage.kept_states import KeptStates, best_of
from p2pdiloco_daemon.storage.scratch import Scratch

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

SCORED_S = 2 * PATIENCE_S
"""The bootstrap peer scores once a minute."""


def has_jumped(status: dict[str, list[dict[str, str]]]) -> bool:
    return any(finding["cause"] == "loss_jumped" for finding in status["findings"])


def test_members_go_back_to_the_model_before_an_amendment(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Swarm(tmp_path) as swarm:
        first, nodes = swarm.first, [swarm.join(name) for name in ("ann", "bob")]
        kept = KeptStates(kept_folder(first.directory), Scratch(None))

        def owner(*words: str) -> None:
            assert main([*words, "--dir", str(first.directory)]) == 0

        swarm.wait_until_together()
        first.until("merges", lambda s: min(f["version"] for f in s["fragments"]) > 0)
        owner("amend", "--outer-lr", "0.25")
        (earlier,) = wait_until("a state", lambda: [s for s in kept.listed() if s.before_order])
        swarm.wait_for_merges(2)
        owner("rollback", "--to", str(earlier.version))
        for node in nodes:
            wait_until("the rollback", lambda node=node: "has gone back" in node.words())
        swarm.wait_for_merges(1)
        assert all(node.get()["tokens"]["adds_up"] for node in nodes)

        owner("finish")
        for node in nodes:
            assert node.process.wait(PATIENCE_S) == 0 and "Traceback" not in node.words()
        owner("rollback", "--to", str(earlier.version))
        assert swarm.rejoin("ann").process.wait(PATIENCE_S) == 0
    assert main(["export", str(tmp_path / "model"), "--from", str(nodes[0].directory)]) == 0
    versions = ", ".join(str(target.version) for target in earlier.targets)
    assert f"fragment versions: {versions}\n" in capsys.readouterr().out


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_all_go_back_to_the_best_state_whoever_is_killed_or_away(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    port = probe_port("127.0.0.1", 0)
    with ExitStack() as stack:

        def start_bootstrap_peer() -> BootstrapProcess:
            first = BootstrapProcess(tmp_path, port=port, evaluates=True)
            stack.callback(first.end)
            return first

        def owner(*words: str, code: int = 0) -> str:
            capsys.readouterr()
            assert main([*words, "--dir", str(first.directory)]) == code
            return capsys.readouterr()[bool(code)]

        def join(name: str, invite: str | None = None) -> NodeProcess:
            node = NodeProcess(tmp_path / name, invite)
            stack.callback(node.end)
            return node

        first = start_bootstrap_peer()
        steady, away = (join(name, owner("invite").strip()) for name in ("steady", "away"))
        first.until("a score", lambda s: s["overview"]["evaluation"]["loss"], SCORED_S)
        owner("amend", "--inner-lr", "1", "--muon-lr", "1", "--outer-lr", "10")
        first.end()  # its next score would wait for twenty times as long as the first took
        first = start_bootstrap_peer()
        first.until("the offer of a rollback", has_jumped, SCORED_S)
        assert "the loss has jumped" in first.words()
        away.end()
        first.end()
        assert "bootstrap peer is not running" in owner("rollback", "--best", code=2)

        first = start_bootstrap_peer()
        first.until("the offer after a restart", has_jumped)
        owner("amend", "--inner-lr", "1e-3", "--muon-lr", "1e-2", "--outer-lr", "1")
        kept = KeptStates(kept_folder(first.directory), Scratch(None))
        best = best_of(kept.listed())
        assert best and best.loss
        assert "before `amend --inner-lr 1.0 --muon-lr 1.0 --outer-lr 10.0`" in owner("rollback")
        assert re.search(rf"^ *{best.version} .* best$", owner("rollback"), re.MULTILINE)
        assert f"goes back to version {best.version} " in owner("rollback", "--best")
        first.end()
        first, away = start_bootstrap_peer(), join("away")
        for node in (steady, away):
            wait_until("the rollback", lambda node=node: "has gone back" in node.words())
        status = first.until("a sound score", lambda s: _loss(s) < 1.1 * best.loss, SCORED_S)
        assert not has_jumped(status)
        for node in (steady, away):
            node.until("merges", lambda s: s["completion"]["tokens_merged"] > best.tokens)
            assert node.get()["tokens"]["adds_up"]
        assert "after a rollback, the members" in owner("members")

        owner("finish")
        for node in (steady, away):
            assert node.process.wait(PATIENCE_S) == 0, node.words()
        # `best` may have been beaten and thinned out; a state before an amendment stays.
        (final,) = (state for state in kept.listed() if state.before_order == 1)
        assert "its final model" in owner("rollback", "--to", str(final.version))
        late = join("steady")
        assert late.process.wait(PATIENCE_S) == 0 and "Traceback" not in late.words()
    for source in (late.directory, first.directory):
        assert main(["export", str(source.with_suffix(".model")), "--from", str(source)]) == 0
        versions = ", ".join(str(target.version) for target in final.targets)
        assert f"fragment versions: {versions}\n" in capsys.readouterr().out


def _loss(status: dict[str, dict[str, dict[str, float]]]) -> float:
    return status["overview"]["evaluation"]["loss"]
